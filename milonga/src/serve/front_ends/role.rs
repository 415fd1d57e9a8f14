//! The one form in which `milonga start`, `milonga dev` and its own command run a front end.

use std::net::SocketAddr;
use std::sync::Arc;

use clap::{Arg, ArgMatches, Command};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use milonga_client::{ClusterConfig, Log, SpaceClass};
use milonga_frontend_server::listener::ClientListener;
use milonga_host::BoxFuture;
use milonga_node::{FrontendBudget, ServingCheck};
use serde_json::Value;

use super::port::{PortOptions, listen};
use crate::failure::Outcome;

/// A front end as the command line knows it.
#[derive(Debug)]
pub(crate) struct FrontendKind {
    /// The name of its command, and of the flag that gives it an address in `start` and `dev`.
    pub(crate) name: &'static str,
    /// The environment variable for that flag of `start`.
    pub(crate) variable: &'static str,
    /// The help of that flag in `start`.
    pub(crate) machine_help: &'static str,
    /// The flag of `start` that passes other flags on, and an example of its value.
    pub(crate) option: (&'static str, &'static str),
    /// The words for it in the help of `dev`, and its usual address there.
    pub(crate) in_dev: (&'static str, &'static str),
    /// Its own command.
    pub(crate) command: fn() -> Command,
    /// Reads the flags of that command.
    pub(crate) read: fn(&ArgMatches) -> Result<Box<dyn FrontendRole>, clap::Error>,
}

impl FrontendKind {
    /// The flag that gives it an address in `start` and `dev`.
    pub(crate) fn address_flag(&self) -> Arg {
        Arg::new(self.name)
            .long(self.name)
            .value_name("ADDR")
            .value_parser(clap::value_parser!(SocketAddr))
    }

    /// Parses `options`, which are flags of its command without their dashes.
    pub(crate) fn parse(
        &self,
        listen: SocketAddr,
        options: &[String],
    ) -> Result<Box<dyn FrontendRole>, clap::Error> {
        let mut words = vec![
            format!("milonga {}", self.name),
            format!("--listen={listen}"),
        ];
        words.extend(options.iter().map(|option| format!("--{option}")));
        (self.read)(&(self.command)().try_get_matches_from(words)?)
    }
}

/// A front end as its flags describe it.
pub(crate) trait FrontendRole: std::fmt::Debug + Send + Sync {
    /// The name of its command, and of its thread on a machine.
    fn name(&self) -> &'static str;

    /// The address that it listens at, and the protection of that port.
    fn port(&self) -> (SocketAddr, PortOptions);

    /// Advertises `address`, a host with a port, unless its flags name another one. Returns the
    /// address or URL that clients get.
    fn advertise_by_default(&mut self, address: String) -> String;

    /// The address of its own `/metrics` and `/readyz`, if it runs as a command.
    fn admin(&self) -> Option<SocketAddr> {
        None
    }

    /// The class of records that the log must take for it to be ready.
    fn required_space(&self) -> SpaceClass {
        SpaceClass::Bulk
    }

    /// True if others send clients to it from its start on. A signal then lets it finish its start
    /// and hand those over, instead of ending the command at once.
    fn must_hand_over(&self) -> bool {
        false
    }

    /// Refuses flags with which its own command could not serve.
    fn check_flags(&self) -> Outcome {
        Ok(())
    }

    /// Reads its state from the log. Clients that connect wait until it runs.
    fn open<'a>(
        &'a self,
        log: &'a Log,
        listener: ClientListener,
    ) -> LocalBoxFuture<'a, Outcome<OpenFrontend>>;
}

impl dyn FrontendRole + '_ {
    /// Opens the port, for [`FrontendRole::open`].
    pub(crate) async fn listen(
        &self,
        log: &Log,
        config: &ClusterConfig,
        budget: FrontendBudget,
    ) -> Outcome<ClientListener> {
        let (address, options) = self.port();
        listen(address, &options, budget, log, config).await
    }
}

/// Completes when a front end must stop.
type StopSignal = BoxFuture<'static, ()>;

/// A front end that has its port and its state.
pub(crate) struct OpenFrontend {
    /// Tells people where it serves.
    pub(crate) greeting: String,
    /// The facts of the greeting as a JSON object, for programs.
    pub(crate) printed: Value,
    /// The changes that its start has made, for the user of its command.
    pub(crate) notices: Vec<String>,
    pub(crate) check: ServingCheck,
    /// Sets the metrics whose labels come and go, for one scrape.
    pub(crate) report_metrics: Arc<dyn Fn() + Send + Sync>,
    serve: Box<dyn FnOnce(StopSignal) -> BoxFuture<'static, Outcome> + Send>,
}

impl OpenFrontend {
    /// A front end that is always ready, and runs as `serve` until the signal that this gets.
    pub(crate) fn new<F>(
        greeting: String,
        printed: Value,
        serve: impl FnOnce(StopSignal) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        Self {
            greeting,
            printed,
            notices: vec![],
            check: Arc::new(|| Ok(())),
            report_metrics: Arc::new(|| ()),
            serve: Box::new(|stop| serve(stop).boxed()),
        }
    }

    /// Serves clients until `stop`, and then finishes the requests in flight.
    pub(crate) async fn run(self, stop: StopSignal) -> Outcome {
        (self.serve)(stop).await
    }
}
