//! Servers that move to other addresses, or start on the wrong directory.

use std::process::{Child, Command, Stdio};

use crate::support::{Cluster, SMALL, milonga};
use rustix::process::{Pid, Signal, kill_process};

/// Roles and names of the servers of a small cluster.
const SERVERS: [(&str, &str); 4] = [
    ("layout", "layout-1"),
    ("sequencer", "sequencer-1"),
    ("logunit", "unit-1"),
    ("logunit", "unit-2"),
];

/// The servers of a stopped dev cluster, as separate processes.
struct Servers(Vec<(String, Child)>);

impl Drop for Servers {
    fn drop(&mut self) {
        for (_, child) in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

impl Servers {
    fn start(&mut self, dev: &Cluster, role: &str, name: &str) {
        let config = dev.file(&format!("config/{name}.toml"));
        let child = milonga()
            .args([role, "--config", &config])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        self.0.push((name.to_owned(), child.unwrap()));
    }

    fn stop(&mut self, name: &str) {
        let number = self.0.iter().position(|one| one.0 == name).unwrap();
        let (_, mut child) = self.0.remove(number);
        let pid = Pid::from_raw(i32::try_from(child.id()).unwrap()).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        child.wait().unwrap();
    }
}

/// Replaces the address `was` with `is` in `files`.
fn replace(dev: &Cluster, files: &[&str], was: &str, is: &str) {
    for file in files {
        let text = std::fs::read_to_string(dev.file(file)).unwrap();
        assert!(text.contains(was), "{file}: {text}");
        std::fs::write(dev.file(file), text.replace(was, is)).unwrap();
    }
}

fn copy(dev: &Cluster, directory: &str, to: &str) {
    let paths = [dev.file(directory), dev.file(to)];
    let copied = Command::new("cp").arg("-r").args(paths).status();
    assert!(copied.unwrap().success());
}

/// Retries, since servers that were just started may not answer yet.
fn until(is_done: impl Fn() -> bool) {
    assert!((0..20).any(|_| is_done()));
}

/// Regression: after a move, no command reached the data.
#[test]
fn servers_that_were_moved_are_found_with_their_data() {
    // A caretaker would remove the unit that moves alone, unless the command came first.
    let mut dev = Cluster::separate(&[&SMALL[..], &["--no-caretaker"]].concat());
    dev.run(&["log", "append", "before"]).done();
    dev.interrupt();
    // The servers run without `milonga dev` from now on.
    std::fs::remove_file(dev.dir().join("dev.json")).unwrap();
    let mut servers = Servers(vec![]);
    for (role, name) in SERVERS {
        let config = format!("config/{name}.toml");
        replace(&dev, &[&config], "127.0.0.1", "127.0.0.2");
        servers.start(&dev, role, name);
    }
    replace(&dev, &["milonga.toml"], "127.0.0.1", "127.0.0.2");
    let at = |name: &str| dev.address(name).replace("127.0.0.1", "127.0.0.2");
    let look = || dev.run(&["cluster", "status", "--deadline", "2s"]);
    until(|| look().out.contains("milonga cluster relocate"));

    let addresses = SERVERS.map(|(_, name)| at(name));
    let relocate = |addresses: &[String]| {
        let addresses = addresses.iter().map(String::as_str);
        let command: Vec<&str> = ["cluster", "relocate"]
            .into_iter()
            .chain(addresses)
            .collect();
        dev.run(&command)
    };
    relocate(&addresses).done();
    let term = relocate(&addresses).done().out;
    assert!(term.starts_with("term 1:"), "nothing is left to do: {term}");
    dev.run(&["log", "append", "after"]).done();
    let read = ["log", "read", "0..", "--raw"];
    assert_eq!(dev.run(&read).done().out, "before\nafter\n");

    // The directory of a unit that still runs is copied, and the copy started.
    copy(&dev, "unit-1", "copy");
    let config = std::fs::read_to_string(dev.file("config/unit-1.toml")).unwrap();
    let config = config.replace("127.0.0.2", "127.0.0.4");
    let config = config.replace("../unit-1", "../copy");
    std::fs::write(dev.file("config/copy.toml"), config).unwrap();
    servers.start(&dev, "logunit", "copy");
    let copied = [at("unit-1").replace("127.0.0.2", "127.0.0.4")];
    until(|| relocate(&copied).err.contains("unit-1 runs twice"));
    servers.stop("copy");

    // One unit moves alone, and the other vouches for their chain.
    servers.stop("unit-1");
    replace(&dev, &["config/unit-1.toml"], "127.0.0.2", "127.0.0.3");
    servers.start(&dev, "logunit", "unit-1");
    let moved = [at("unit-1").replace("127.0.0.2", "127.0.0.3")];
    until(|| relocate(&moved).code == 0);
    dev.run(&["cluster", "status", "--wait", "--deadline", "60s"])
        .done();
    assert_eq!(dev.run(&read).done().out, "before\nafter\n");
}

/// Regression: the messages led to `cluster init`, and from there to empty directories for all log
/// units.
#[test]
fn layout_servers_on_an_empty_or_older_directory_are_named_as_the_cause() {
    let mut dev = Cluster::separate(&SMALL);
    dev.interrupt();
    copy(&dev, "layout-1", "older");
    dev.start_again();
    dev.run(&["cluster", "rebuild-sequencer"]).done();
    dev.run(&["log", "append", "kept"]).done();
    dev.interrupt();
    std::fs::remove_file(dev.dir().join("dev.json")).unwrap();
    let config = ["config/layout-1.toml"];
    replace(&dev, &config, "../layout-1", "../empty");
    let mut servers = Servers(vec![]);
    for (role, name) in SERVERS {
        servers.start(&dev, role, name);
    }

    let append = || dev.run(&["log", "append", "refused"]);
    until(|| {
        append()
            .err
            .contains("start them with their old directories")
    });
    let [layout, sequencer, unit, _] = SERVERS.map(|(_, name)| dev.address(name));
    let init = format!("cluster init --layout {layout} --sequencer {sequencer} --chain {unit}");
    let init: Vec<&str> = init.split(' ').collect();
    until(|| dev.run(&init).err.contains("keep its directory"));

    let mut move_layouts = |from, to| {
        servers.stop("layout-1");
        replace(&dev, &config, from, to);
        servers.start(&dev, "layout", "layout-1");
    };
    move_layouts("../empty", "../older");
    let status = || dev.run(&["cluster", "status"]).out;
    until(|| status().contains("old-layouts"));
    assert!(!status().contains("half-done"));

    move_layouts("../older", "../layout-1");
    until(|| dev.run(&["log", "read", "0..", "--raw"]).out == "kept\n");
}
