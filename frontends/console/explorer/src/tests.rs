//! The queries on a miniature cluster with real front ends.

/// Runs a query whose fields are given as JSON.
macro_rules! ask {
    ($world:expr, $rights:expr, $method:ident, $query:tt) => {
        $world
            .explorer
            .$method(
                $rights,
                serde_json::from_value(serde_json::json!($query)).unwrap(),
            )
            .await
    };
    ($world:expr, $method:ident, $query:tt) => {
        ask!($world, &$world.root, $method, $query).unwrap()
    };
}

/// Follows the cursors of a query, and returns the items of all pages.
macro_rules! list {
    ($world:expr, $rights:expr, $method:ident $(.$field:ident)?, $query:tt) => {{
        let mut query = serde_json::json!($query);
        let mut items = vec![];
        for pages in 0.. {
            assert!(pages < 500, "the cursors do not end");
            let page = ask!($world, $rights, $method, query).unwrap()$(.$field)?;
            items.extend(page.items);
            let Some(next) = page.next else { break };
            query["cursor"] = next.into();
        }
        items
    }};
    ($world:expr, $method:ident $(.$field:ident)?, $query:tt) => {
        list!($world, &$world.root, $method $(.$field)?, $query)
    };
}

mod grants;
mod kafka_client;
mod keys;
mod timeline;
mod topics;
mod world;
