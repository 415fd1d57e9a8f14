//! The supervision of a front end with planted panics (NODE-2).

use std::net::SocketAddr;
use std::time::Duration;

use clap::{Args, Command, FromArgMatches};
use futures_util::future::LocalBoxFuture;
use milonga_frontend_server::listener::ClientListener;
use milonga_host::{Clock, Tasks};
use milonga_node::SupervisedFrontend;
use tokio::sync::mpsc;

use super::*;
use crate::failure::Outcome;
use crate::serve::front_ends::port::PortOptions;

#[derive(Clone, Copy, Debug, PartialEq)]
enum PanicPlace {
    Start,
    Task,
    MainLoop,
}

/// At each start, it asks the test where to panic, or how to fail.
#[derive(Debug)]
struct FaultyFrontend(mpsc::UnboundedSender<oneshot::Sender<Outcome<PanicPlace>>>);

impl FrontendRole for FaultyFrontend {
    fn name(&self) -> &'static str {
        "faulty"
    }

    fn port(&self) -> (SocketAddr, PortOptions) {
        let flags = PortOptions::augment_args(Command::new("port")).get_matches_from(["port"]);
        (
            ([127, 0, 0, 1], 0).into(),
            PortOptions::from_arg_matches(&flags).unwrap(),
        )
    }

    fn advertise_by_default(&mut self, address: String) -> String {
        address
    }

    fn open<'a>(
        &'a self,
        log: &'a Log,
        _: ClientListener,
    ) -> LocalBoxFuture<'a, Outcome<OpenFrontend>> {
        Box::pin(async move {
            let (question, answer) = oneshot::channel();
            self.0.send(question).unwrap();
            let place = answer.await.unwrap()?;

            assert_ne!(place, PanicPlace::Start);
            log.host().tasks.spawn_essential("planted", async move {
                assert_ne!(place, PanicPlace::Task);
            });
            Ok(OpenFrontend::new(
                String::new(),
                ().into(),
                move |stop| async move {
                    assert_ne!(place, PanicPlace::MainLoop);
                    stop.await;
                    Ok(())
                },
            ))
        })
    }
}

#[tokio::test]
async fn a_front_end_that_panics_is_not_ready_and_starts_again() {
    let cluster = crate::DevCluster::start().await.unwrap();
    let (questions, mut starts) = mpsc::unbounded_channel();
    let config = ClusterConfig::load(&cluster.config_path()).unwrap();
    let mut threads = FrontendThread::for_all(
        vec![Arc::new(FaultyFrontend(questions))],
        &config,
        FrontendOwner::Machine,
        None,
        false,
        None,
    );
    let (clock, tasks) = (Clock::real(), Tasks::new());
    let budget = crate::serve::limits::read_limits().budget_alone();
    let supervised = SupervisedFrontend::start(threads.remove(0), budget, &clock, &tasks);
    let mut next_start = async || {
        clock
            .within(Duration::from_secs(60), starts.recv())
            .await
            .unwrap()
            .unwrap()
    };

    // Regression: this ended every machine, so that the log could not be repaired.
    let unreadable = Failure::failed("an update cannot be decoded");
    next_start().await.send(Err(unreadable)).unwrap();
    supervised.until_started().await.unwrap_err();
    supervised.check_alive().unwrap();

    let mut start = next_start().await;
    for (place, task) in [
        (PanicPlace::Start, "faulty"),
        (PanicPlace::Task, "planted"),
        (PanicPlace::MainLoop, "faulty"),
    ] {
        start.send(Ok(place)).unwrap();
        start = next_start().await;

        let why = supervised.check_ready().unwrap_err();
        assert!(why.contains(&format!("`{task}` panicked")), "{why}");
        supervised.check_alive().unwrap();
    }
    supervised.stop().await;
}
