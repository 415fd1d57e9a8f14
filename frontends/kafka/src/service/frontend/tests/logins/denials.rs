//! The entries that denials leave in the audit log.

use super::*;
use crate::protocol::messages::groups::ListGroupsRequest;
use crate::protocol::messages::offsets::{OffsetFetchGroup, OffsetFetchRequest};

fn denials(bench: &LoginBench) -> Vec<String> {
    let line = |it: &AuditEvent| {
        let [name, resource] = [&it.name, &it.resource].map(|it| it.clone().unwrap());
        format!("{name} {} {resource}", it.does)
    };
    bench.refusals.lock().iter().map(line).collect()
}

/// AUTH-38. Tools list all topics and groups every few seconds.
#[tokio::test(start_paused = true)]
async fn neither_a_listing_nor_a_new_grant_is_a_denial() {
    let bench = LoginBench::new().await;
    let offsets = vec![(("t".to_owned(), 0), offset_only(1))];
    let groups = bench.front.groups();
    let committed = groups.commit_offsets(member("", -1), offsets, None).await;
    committed.unwrap();
    let mut ann = bench.add("ann", &[(Read, Kind::Topic, "other")]).await;

    send(&mut ann, MetadataRequest::default()).await;
    send(&mut ann, ListGroupsRequest::default()).await;
    bench.regrant("ann", &[], &[(Read, Kind::Group, "g")]).await;
    let groups = vec![OffsetFetchGroup {
        group_id: "g".to_owned(),
        ..Default::default()
    }];
    let all_offsets = OffsetFetchRequest {
        groups,
        ..Default::default()
    };
    assert_eq!(send(&mut ann, all_offsets).await.groups[0].error_code, 0);
    assert_eq!(denials(&bench), [""; 0]);

    assert_eq!(fetch_code(&mut ann, "t", 0).await, 29);
    assert_eq!(denials(&bench), ["ann read topic t"]);
}
