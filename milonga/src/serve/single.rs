//! Starts a node with one server from its settings.

use milonga_client::{Log, Options};
use milonga_host::{Host, InlineJobs, SettingsReader, Tasks};
use milonga_layout::LayoutConfig;
use milonga_logunit::UnitConfig;
use milonga_node::{CaretakerPlan, Roles};
use milonga_sequencer::SequencerConfig;
use milonga_wire::ServerKind;

use super::admin::MetricsRegistry;
use super::cache::temporary_cache;
use super::endpoint::Endpoint;
use super::limits::raise_descriptors;
use super::listening::ListeningNode;
use super::platform::{NodeResources, ServerDirectories};
use super::settings::{CaretakerConfig, DirectorySetting, ServerConfig};
use super::trust::TrustFile;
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

/// Starts a server. Requires the runtime that is to run it, and takes its `inline` jobs if no other
/// server shares it.
pub(crate) async fn start(
    role: ServerRole,
    settings: SettingsReader,
    inline: Option<InlineJobs>,
) -> Outcome<ListeningNode> {
    raise_descriptors();
    let (server, roles, resources) = settings.read(|keys| read_role(role, keys))?;
    let endpoint = open_endpoint(&server, role)?;
    follow_trust(&server, &resources, &endpoint)?;
    let lacks_caretaker = matches!(roles, Roles::Layout(_, None));

    let resources = NodeResources {
        audit: server.audit,
        inline,
        ..resources
    };
    let node =
        ListeningNode::start(endpoint, resources, roles, &server.listen, server.admin).await?;
    if lacks_caretaker {
        tracing::info!("no caretaker: it is off, or has no `caretaker-cert` and `caretaker-key`");
    }
    Ok(node)
}

/// Has the server apply its stored trust record, and the later ones of its cluster.
fn follow_trust(server: &ServerConfig, resources: &NodeResources, endpoint: &Endpoint) -> Outcome {
    let file = match &resources.directories {
        ServerDirectories::One(dir) | ServerDirectories::Below(dir) => TrustFile::in_directory(dir),
        ServerDirectories::None => TrustFile::beside(&server.files.certificate),
    };

    let mut seeds = server.layout.clone();
    if seeds.is_empty() {
        seeds.push(server.listen.clone());
    }
    let options = Options::default()
        .with_reconfigure(false)
        .with_maintain(false);
    // With the server's own tasks, the client would keep them alive from within.
    let host = Host {
        tasks: Tasks::new(),
        ..endpoint.host.clone()
    };
    let log = Log::new(host, endpoint.caller.clone(), seeds, options);
    file.follow(&log, &endpoint.host.tasks, endpoint.credentials.trust())
}

fn read_role(role: ServerRole, keys: &mut SettingsReader) -> (ServerConfig, Roles, NodeResources) {
    let server = ServerConfig::read(keys);
    let (name, mut layout) = (server.name.clone(), server.layout.clone());
    let mut resources = NodeResources::default();

    let roles = match role {
        ServerRole::Layout => {
            let CaretakerConfig {
                files,
                return_after,
            } = CaretakerConfig::read(keys, &server);
            if layout.is_empty() {
                layout.push(server.listen.clone());
            }
            let plan = files.is_some().then_some(CaretakerPlan {
                layout,
                return_after,
            });

            resources.caretaker = files;
            resources.directories = ServerDirectories::One(DirectorySetting::read(keys));
            Roles::Layout(LayoutConfig::new(name, &keys.section()), plan)
        }
        ServerRole::Sequencer => {
            keys.require("layout", "the addresses of the layout servers");
            Roles::Sequencer(SequencerConfig::new(name, layout, &keys.section()))
        }
        ServerRole::LogUnit => {
            let config = UnitConfig::new(name, layout, &keys.section());
            resources.directories = ServerDirectories::One(DirectorySetting::read(keys));
            Roles::LogUnit(config)
        }
    };
    (server, roles, resources)
}

/// Opens the endpoint of a server, whose certificate must have its name and role.
fn open_endpoint(settings: &ServerConfig, role: ServerRole) -> Outcome<Endpoint> {
    if settings.admin.is_some() {
        // Install the recorder first: metrics created earlier are not collected.
        MetricsRegistry::install()?;
    }

    let endpoint = Endpoint::open(
        &settings.files,
        settings.client_connections,
        temporary_cache(),
    )?;
    let name = &settings.name;
    let caller = &endpoint.caller;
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

    endpoint.reload_certificates(settings.files.clone());
    Ok(endpoint)
}
