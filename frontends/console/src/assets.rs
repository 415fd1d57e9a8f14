//! The files of `web/`, which are part of the binary.

macro_rules! embed {
    ($path:literal) => {
        ($path, include_str!(concat!("../web", $path)))
    };
}

/// The path and the text of each file.
pub(crate) const FILES: &[(&str, &str)] = &[
    ("/", include_str!("../web/index.html")),
    embed!("/icon.svg"),
    embed!("/frame.css"),
    embed!("/pages.css"),
    embed!("/widgets.css"),
    embed!("/api.js"),
    embed!("/changes.js"),
    embed!("/dom.js"),
    embed!("/format.js"),
    embed!("/forms.js"),
    embed!("/frame.js"),
    embed!("/main.js"),
    embed!("/plot.js"),
    embed!("/route.js"),
    embed!("/sources.js"),
    embed!("/tail.js"),
    embed!("/values.js"),
    embed!("/view.js"),
    embed!("/widgets.js"),
    embed!("/pages/activity.js"),
    embed!("/pages/cluster.js"),
    embed!("/pages/groups.js"),
    embed!("/pages/key-changes.js"),
    embed!("/pages/keys.js"),
    embed!("/pages/leases.js"),
    embed!("/pages/login.js"),
    embed!("/pages/overview.js"),
    embed!("/pages/records.js"),
    embed!("/pages/streams.js"),
    embed!("/pages/timeline.js"),
    embed!("/pages/topic-changes.js"),
    embed!("/pages/topic-facts.js"),
    embed!("/pages/topics.js"),
    embed!("/pages/users.js"),
];

pub(crate) fn media_type(path: &str) -> &'static str {
    match path.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    }
}
