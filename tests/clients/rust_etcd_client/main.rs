//! The Rust client `etcd-client`: transactions, leases, locks, elections, and a watch that outlives
//! a front end, the sequencer and the writes between.

use std::env;
use std::error::Error;
use std::process::Command;
use std::time::Duration;

use etcd_client::{
    Client, Compare, CompareOp, GetOptions, LockOptions, PutOptions, Txn, TxnOp, WatchOptions,
};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

const NUMBERS: usize = 20;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let port = |name| env::var(name).map(|port| format!("http://127.0.0.1:{port}"));
    let mut client = Client::connect([port("PORT_1")?, port("PORT_2")?], None).await?;
    transactions(&mut client).await?;
    leases(&mut client).await?;
    locks(&mut client).await?;
    watches(&client).await
}

async fn transactions(client: &mut Client) -> Outcome {
    client.put("rust/key", "old", None).await?;
    let is_old = || [Compare::value("rust/key", CompareOp::Equal, "old")];
    let put = || [TxnOp::put("rust/key", "new", None)];
    let otherwise = || [TxnOp::get("rust/key", None)];
    for expected in [true, false] {
        let txn = Txn::new()
            .when(is_old())
            .and_then(put())
            .or_else(otherwise());
        assert_eq!(client.txn(txn).await?.succeeded(), expected);
    }
    let found = client.get("rust/key", None).await?;
    assert_eq!(found.kvs()[0].value_str()?, "new");
    assert_eq!(found.kvs()[0].version(), 2);
    Ok(())
}

async fn leases(client: &mut Client) -> Outcome {
    let lease = client.lease_grant(60, None).await?.id();
    let bound = PutOptions::new().with_lease(lease);
    client.put("rust/bound", "x", Some(bound)).await?;
    let (mut renewer, mut renewals) = client.lease_keep_alive(lease).await?;
    renewer.keep_alive().await?;
    let renewed = renewals.message().await?.ok_or("no renewal")?;
    assert_eq!((renewed.id(), renewed.ttl()), (lease, 60));
    client.lease_revoke(lease).await?;
    assert_eq!(client.get("rust/bound", None).await?.count(), 0);
    Ok(())
}

async fn locks(client: &mut Client) -> Outcome {
    let lease = client.lease_grant(60, None).await?.id();
    let options = LockOptions::new().with_lease(lease);
    let held = client.lock("rust/lock", Some(options)).await?;
    client.unlock(held.key()).await?;
    let elected = client.campaign("rust/election", "me", lease).await?;
    let leader = client.leader("rust/election").await?;
    assert_eq!(leader.kv().ok_or("no leader")?.value_str()?, "me");
    let leader = elected.leader().ok_or("not elected")?.clone();
    let resigned = etcd_client::ResignOptions::new().with_leader(leader);
    client.resign(Some(resigned)).await?;
    Ok(())
}

/// Every put is seen, in order. One that was cut off is repeated, and seen twice then.
async fn watches(client: &Client) -> Outcome {
    let begun = client.clone().get("rust/", None).await?;
    let from = begun.header().ok_or("no header")?.revision() + 1;
    let (written, seen) = tokio::join!(write_numbers(client.clone()), follow(client.clone(), from));
    written?;
    let mut seen = seen?;
    assert!(seen.is_sorted(), "{seen:?}");
    seen.dedup();
    assert_eq!(seen.len(), NUMBERS, "{seen:?}");
    let all = GetOptions::new().with_prefix().with_count_only();
    // The first client may still pick the front end that was killed.
    let survivor = format!("http://127.0.0.1:{}", env::var("PORT_2")?);
    let mut survivor = Client::connect([survivor], None).await?;
    let all = survivor.get("rust/number/", Some(all)).await?;
    assert_eq!(all.count(), NUMBERS as i64);
    Ok(())
}

async fn write_numbers(mut client: Client) -> Outcome {
    for number in 0..NUMBERS {
        if number == NUMBERS / 2 {
            let killed = Command::new("front_end.sh").args(["kill", "1"]).status()?;
            assert!(killed.success());
        }
        while let Err(error) = client
            .put(format!("rust/number/{number:03}"), "", None)
            .await
        {
            println!("put again: {error}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    Ok(())
}

async fn follow(mut client: Client, mut from: i64) -> Outcome<Vec<String>> {
    let mut seen: Vec<String> = vec![];
    loop {
        let options = WatchOptions::new().with_prefix().with_start_revision(from);
        let watched = client.watch("rust/number/", Some(options)).await;
        let Ok(mut events) = watched else {
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        while let Ok(Some(response)) = events.message().await {
            for event in response.events() {
                let key = event.kv().ok_or("an event without a key")?;
                seen.push(key.key_str()?.to_owned());
                from = key.mod_revision() + 1;
            }
            if seen
                .last()
                .is_some_and(|last| last.ends_with(&format!("{:03}", NUMBERS - 1)))
            {
                return Ok(seen);
            }
        }
        println!("watch again from {from}");
    }
}
