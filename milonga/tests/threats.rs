//! The table of threats in docs/security.md: each entry of its column "cannot" is attempted on a
//! machine of `milonga start`.

mod front_ends;
mod servers;
mod target;

use std::panic::{AssertUnwindSafe, catch_unwind};

use self::target::{Attacker, Target};

/// Attempts something, and panics unless that is refused.
type Check = fn(&Attacker<'_>);

#[test]
fn no_attacker_can_do_what_the_table_of_threats_rules_out() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/security.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, table) = page.split_once("| attacker with | can | cannot |").unwrap();
    let target = Target::start();

    let mut broken = vec![];
    for row in table.lines().skip(2).take_while(|it| !it.is_empty()) {
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        for claim in cells[3].split_terminator("; ") {
            for name in attackers_with(cells[1]) {
                let attacker = target.attacker(name);
                for check in checks_of(claim) {
                    if catch_unwind(AssertUnwindSafe(|| check(&attacker))).is_err() {
                        broken.push(format!("{name}: {claim}"));
                    }
                }
            }
        }
    }

    assert!(broken.is_empty(), "{broken:#?}");
    target.fleet.check(1);
}

/// AUTH-36.
#[test]
fn a_certificate_has_the_groups_and_transactional_ids_of_its_name() {
    let target = Target::start();
    let commit = |name, group| front_ends::commit(&target.attacker(name), group);
    let begin = |name, id| front_ends::begin_producer(&target.attacker(name), id);

    let groups = ["reader", "reader_mail", "reader-eu", "readers"];
    assert_eq!(groups.map(|it| commit("reader", it)), [0, 0, 30, 30]);
    let ids = ["shop", "shop_7", "shop.eu", "_shop"];
    assert_eq!(ids.map(|it| begin("shop@eu", it)), [0, 0, 53, 53]);
    assert_eq!(begin("reader", "reader"), 53);
    assert_eq!([commit("writer", "any"), begin("writer", "any")], [0, 0]);
}

/// The names that [`Target::start`] gives to the attackers of a row.
fn attackers_with(means: &str) -> &'static [&'static str] {
    match means.split("**").nth(1).unwrap_or(means) {
        "no certificate and no login" | "join token" => &[target::STRANGER],
        "user's" => &["annabel"],
        "root" | "authority for users" => &["boss"],
        "user" => &["native", "shop@eu"],
        "reader" => &["reader"],
        "writer" => &["writer"],
        "trusted" => &["trusted"],
        "control" => &["control"],
        "log unit" => &["logunit"],
        "layout server" => &["layout"],
        _ => panic!("no attacker has {means}"),
    }
}

fn checks_of(claim: &str) -> Vec<Check> {
    use front_ends as front;
    match claim {
        "read or change data, unless [the port serves anonymous clients](users.md#requiring-logins)" =>
        {
            vec![front::skip_login]
        }
        "reach other topics, keys or streams, but see below" => {
            vec![front::read_data, front::change_data, front::use_groups]
        }
        "connect to a server of the log" | "get a role in the cluster" => vec![servers::connect],
        "change the layout" => vec![servers::change_layout],
        "read or write other streams" => vec![
            front::read_data,
            front::change_data,
            servers::read_data,
            servers::change_data,
        ],
        "use others' groups or transactional ids" => {
            vec![front::use_groups, front::take_transactional_id]
        }
        "read the users" => vec![
            front::list_users,
            front::download_users,
            servers::read_users,
        ],
        "read or change the users" => [
            checks_of("read the users"),
            vec![front::change_users, servers::change_users],
        ]
        .concat(),
        "change anything else" => vec![
            front::change_data,
            front::grant_lease,
            front::use_groups,
            front::take_transactional_id,
            front::change_users,
            servers::change_data,
            servers::change_users,
            servers::change_layout,
        ],
        "take others' positions, choose a record's time, or make replicas differ" => {
            vec![servers::bypass_vouchers, servers::forge_writes]
        }
        "replace acknowledged records" | "change records that a unit holds" => {
            vec![servers::overwrite]
        }
        "serve as sequencer or layout server, unless the role is `server`" => {
            vec![servers::serve_as_others]
        }
        "write, trim, take positions" => vec![servers::bypass_vouchers, servers::change_data],
        "use it once a machine has joined with it" => vec![servers::reuse_token],
        _ => panic!("no check attempts to {claim}"),
    }
}
