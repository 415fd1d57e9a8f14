//! Tests that need a program or a privilege which the machine may lack.

use std::io::Write;

/// Reports that the running test leaves out its checks, or some of them. `.ci/run` counts it as
/// skipped, which Rust's harness cannot. With `MILONGA_REQUIRE_TOOLS` set, the test fails instead.
#[track_caller]
pub(crate) fn skip(why: &str) {
    let may_skip = std::env::var_os("MILONGA_REQUIRE_TOOLS").is_none_or(|value| value.is_empty());
    assert!(may_skip, "MILONGA_REQUIRE_TOOLS is set: {why}");

    // Written to stderr directly, since the harness hides what passing tests print.
    let thread = std::thread::current();
    let line = format!(
        "skipped: test {}: {why}\n",
        thread.name().unwrap_or("unnamed")
    );
    let _ = std::io::stderr().write_all(line.as_bytes());
}
