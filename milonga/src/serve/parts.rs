//! Parts that all servers share: role, certificate checks, and the assembled service.

use std::sync::Arc;

use milonga_host::{BoxFuture, DiskThread, Service};
use milonga_wire::ServerKind;

use super::admin::{MetricsRegistry, ReadinessCheck};
use super::node::Node;
use super::settings::ServerConfig;
use crate::failure::{Failure, Outcome};

#[derive(Copy, Clone, Debug, Eq, PartialEq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ServerRole {
    Layout,
    Sequencer,
    LogUnit,
}

impl ServerRole {
    /// The name of the role in commands, certificates and tables.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Layout => "layout",
            Self::Sequencer => "sequencer",
            Self::LogUnit => "logunit",
        }
    }

    fn kind(self) -> ServerKind {
        match self {
            Self::Layout => ServerKind::Layout,
            Self::Sequencer => ServerKind::Sequencer,
            Self::LogUnit => ServerKind::LogUnit,
        }
    }
}

/// An assembled service and its node.
pub(super) struct ServiceParts {
    pub(super) node: Node,
    pub(super) settings: ServerConfig,
    pub(super) service: Arc<dyn Service>,
    pub(super) ready: ReadinessCheck,
    pub(super) finish: BoxFuture<'static, ()>,
    pub(super) disk: Option<DiskThread>,
}

/// Opens the node of a server, whose certificate must have its name and role.
pub(super) fn open_node(settings: &ServerConfig, role: ServerRole) -> Outcome<Node> {
    if settings.admin.is_some() {
        // Install the recorder first: metrics created earlier are not collected.
        MetricsRegistry::install()?;
    }
    let node = Node::open(&settings.files, settings.client_connections)?;
    let name = &settings.name;
    let caller = &node.caller;
    if caller.name != *name {
        return Err(Failure::failed(format!(
            "the certificate was issued to `{}`, expected `{name}`; issue one with `milonga certs issue --name {name}`",
            caller.name
        )));
    }
    if !caller.role.may_serve(role.kind()) {
        return Err(Failure::failed(format!(
            "a certificate of role {} may not serve as {}; issue one with `milonga certs issue --role server`",
            caller.role,
            role.as_str()
        )));
    }
    node.reload_certificates(settings.files.clone());
    Ok(node)
}
