//! The one form in which `milonga start`, `milonga dev` and its own command run a front end.

use std::net::SocketAddr;
use std::sync::Arc;

use clap::{Arg, ArgMatches, Command};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use milonga_client::{ClusterConfig, Log, SpaceClass};
use milonga_frontend_server::listener::ClientListener;
use milonga_frontend_server::login::LoginRequirement;
use milonga_host::{BoxFuture, SharedTrust};
use milonga_node::{FrontendBudget, ServingCheck};
use milonga_wire::FrontendDescription;
use serde_json::Value;

use super::listeners::ListenerPlan;
use super::port::{PortOptions, protect};
use crate::failure::{Failure, Outcome};
use crate::serve::admin::add_report;
use crate::serve::trust::TrustFile;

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
    /// The flag of `start` that adds a named listener, and an example of its value.
    pub(crate) listener: Option<(&'static str, &'static str)>,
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

    /// Prepares it to run as a command of its own. Returns true if the flags ask for a job, such as
    /// an import, with whose end the command ends. It then serves no client.
    fn prepare_job(&mut self) -> bool {
        false
    }

    /// The address that it listens at, and the protection of that port.
    fn port(&self) -> (SocketAddr, PortOptions);

    /// Advertises `address`, a host with a port, unless its flags name another one. Returns the
    /// address or URL that clients get.
    fn advertise_by_default(&mut self, address: String) -> String;

    /// Its listeners, beginning with `default`.
    fn listeners(&self) -> Vec<ListenerPlan> {
        let (listen, port) = self.port();
        vec![ListenerPlan::main(listen, None, port)]
    }

    /// Advertises `host` for the named listeners that listen at all addresses, and name none.
    fn advertise_host(&mut self, _host: &str) {}

    /// Its listeners, if it tells clients of other front ends.
    fn describe(&self) -> FrontendDescription {
        FrontendDescription {
            protocol: self.name().to_owned(),
            serves: None,
            listeners: vec![],
        }
    }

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

    /// Refuses flags with which it could not serve.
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
    /// True if any of its listeners has `--require-login`.
    pub(crate) fn asks_for_logins(&self) -> bool {
        self.listeners().iter().any(|plan| plan.port.require_login)
    }

    /// Opens the ports, for [`FrontendRole::open`]. Without the `trust` of a machine, those with
    /// TLS follow the trust record through `log`. With `requires_login`, they act as if they had
    /// that flag.
    pub(crate) async fn listen(
        &self,
        log: &Log,
        config: &ClusterConfig,
        budget: FrontendBudget,
        trust: Option<&SharedTrust>,
        requires_login: bool,
    ) -> Outcome<ClientListener> {
        let mut plans = self.listeners();
        let requires_login = requires_login || self.asks_for_logins();
        for plan in &mut plans {
            plan.port.require_login = requires_login;
        }
        let requirement = LoginRequirement::new(requires_login);

        let is_encrypted = plans.iter().any(|it| it.port.is_encrypted(it.listen));
        let own = SharedTrust::default();
        if trust.is_none() && is_encrypted {
            TrustFile::beside(&config.cert).follow(log, &log.host().tasks, own.clone())?;
        }

        let trust = trust.unwrap_or(&own);
        let descriptors = budget.descriptors / plans.len();
        let protection = |plan: &ListenerPlan| {
            protect(plan.listen, &plan.port, &requirement, log, config, trust)
        };

        let (main, named) = plans.split_first().expect("`default` is the first");
        let (security, bytes) = (protection(main)?, budget.message_bytes);
        let mut listener =
            ClientListener::bind(main.listen, security, descriptors, bytes, log).await?;

        for plan in named {
            let security = protection(plan)?;
            let bound = listener.bind_named(&plan.name, plan.listen, security, descriptors, log);
            let about = format!("the listener `{}`", plan.name);
            bound.await.map_err(|it| Failure::from(it).about(&about))?;
        }
        Ok(listener)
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
        add_report(&self.report_metrics);
        (self.serve)(stop).await
    }
}
