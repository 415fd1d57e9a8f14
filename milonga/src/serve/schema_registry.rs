//! The flag `--schema-registry`.

use std::ffi::OsStr;

use clap::builder::TypedValueParser;
use clap::error::ErrorKind;
use clap::{Arg, Command};
use milonga_host::Clock;
use milonga_schemas::{RegistryUrl, SchemaDecoder};

/// The flag of a command that shows records.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RegistryFlag {
    /// Decodes Avro, Protobuf and JSON Schema with the registry at
    /// `http[s]://[USER:PASSWORD@]HOST`.
    #[arg(long, value_name = "URL", value_parser = UnquotedUrl)]
    #[arg(env = "MILONGA_SCHEMA_REGISTRY", hide_env_values = true)]
    schema_registry: Option<RegistryUrl>,
}

impl RegistryFlag {
    pub(crate) fn decoder(&self, clock: &Clock) -> Option<SchemaDecoder> {
        let url = self.schema_registry.clone()?;
        Some(SchemaDecoder::new(url, clock))
    }
}

/// The flag of `start` and `dev`, which pass it on. Their console reads the variable itself.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PassedRegistryFlag {
    /// Lets the console decode Avro, Protobuf and JSON Schema with the registry at
    /// `http[s]://[USER:PASSWORD@]HOST` [default: `MILONGA_SCHEMA_REGISTRY`].
    #[cfg_attr(
        feature = "console",
        arg(long, value_name = "URL", requires = "console")
    )]
    #[cfg_attr(not(feature = "console"), arg(skip))]
    schema_registry: Option<String>,
}

impl PassedRegistryFlag {
    /// The flag for the front end of this name, without its dashes.
    pub(crate) fn option_for(&self, front_end: &str) -> Option<String> {
        let url = self.schema_registry.as_ref()?;
        (front_end == "console").then(|| format!("schema-registry={url}"))
    }
}

/// Clap's own errors would quote the URL with its password (SCHEMA-2).
#[derive(Clone)]
struct UnquotedUrl;

impl TypedValueParser for UnquotedUrl {
    type Value = RegistryUrl;

    fn parse_ref(
        &self,
        _: &Command,
        _: Option<&Arg>,
        text: &OsStr,
    ) -> Result<RegistryUrl, clap::Error> {
        text.to_string_lossy().parse().map_err(|why| {
            clap::Error::raw(
                ErrorKind::ValueValidation,
                format!("--schema-registry: {why}\n"),
            )
        })
    }
}
