//! The metrics of topics and groups at machines. `tests/clients/prometheus.py` has real clients,
//! the dashboard and the alerts.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::kafka::Connection;
use crate::support::fleet::Fleet;
use crate::support::load::Wait;

const ADMIN: u16 = 9700;
const ETCD: u16 = 2379;
const KAFKA: u16 = 9092;

fn scrape(address: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET /metrics HTTP/1.0\r\n\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.contains("milonga_build_info"), "{answer}");
    answer
}

/// The values of the series that begin with `start`, at all three machines.
fn values(fleet: &Fleet, start: &str) -> Vec<f64> {
    let all: String = (1..=3).map(|it| scrape(&fleet.port(it, ADMIN))).collect();
    let series = all.lines().filter(|line| line.starts_with(start));
    series
        .map(|line| line.rsplit(' ').next().unwrap().parse().unwrap())
        .collect()
}

fn three_machines() -> Fleet {
    let mut fleet = Fleet::new();
    for number in 1..=3 {
        let mut flags = [("admin", ADMIN), ("etcd", ETCD), ("kafka", KAFKA)]
            .map(|(name, port)| format!("--{name}={}", fleet.port(number, port)))
            .to_vec();
        flags.push(match number {
            1 => "--new-cluster".to_owned(),
            _ => format!("--join={}", fleet.token(1)),
        });
        fleet.start(
            number,
            &flags.iter().map(String::as_str).collect::<Vec<_>>(),
        );
    }
    fleet
}

/// Regression: only separate front ends reported lags. Each machine here has the partition open.
#[tokio::test]
async fn machines_report_each_lag_and_record_once_until_the_topic_is_deleted() {
    let fleet = three_machines();
    let run = |line: &str| fleet.run(1, &line.split(' ').collect::<Vec<_>>()).done();
    let mut clients = [1, 2, 3].map(|it| Connection::open(&fleet.port(it, KAFKA)));
    let lag = || values(&fleet, r#"milonga_kafka_group_lag{group="g",topic="t""#);
    let total = |name, direction| {
        let series =
            format!(r#"milonga_kafka_topic_{name}_total{{topic="t",direction="{direction}""#);
        values(&fleet, &series).iter().sum::<f64>().to_string()
    };

    clients[0].produce();
    run("topic create t");
    run("topic create feed --changes etcd:/");
    for offset in 0..5 {
        clients[offset % 3].produce_at(offset as u64);
    }
    clients[1].check_batch_at(4);
    run("group reset g -t t --to 2");

    Wait::until("the lag", || lag() == [3.0]).await;
    let delays = || values(&fleet, "milonga_kafka_feed_delay_seconds");
    Wait::until("one delay", || delays().len() == 1).await;
    assert_eq!(
        [total("records", "in"), total("records", "out")],
        ["5", "1"]
    );
    assert_eq!([total("bytes", "in"), total("bytes", "out")], ["365", "73"]);
    let unknown = r#"milonga_kafka_topic_errors_total{topic="(other)",direction="in",code="3"}"#;
    assert_eq!(values(&fleet, unknown), [1.0]);
    // Clients without a login may read the metrics at etcd's port.
    assert!(!scrape(&fleet.port(1, ETCD)).contains("topic="));

    run("topic delete t");
    Wait::until("the end of its series", || {
        (1..=3).all(|it| !scrape(&fleet.port(it, ADMIN)).contains(r#"topic="t""#))
    })
    .await;
}
