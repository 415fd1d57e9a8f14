//! The meaning of a failed request: whether to repeat it, and what to tell the operator. Pure.
//!
//! Messages show only the status and the code of an answer. Its body may repeat the request, with
//! the token.

use milonga_archive::backup::StoreError;

/// The maker of a kind of store, and the variables that configure its client.
pub(crate) struct StoreMaker {
    pub(crate) name: &'static str,
    /// The start of the names of all its variables.
    pub(crate) variables: &'static str,
    pub(crate) endpoint: &'static str,
    pub(crate) credentials: &'static str,
}

/// The server of a bucket, as this process is set up for it.
pub(crate) struct StoreServer {
    pub(crate) maker: &'static StoreMaker,
    /// `None` for that of the maker.
    pub(crate) endpoint: Option<String>,
    /// False if the client asks for the role of the machine.
    pub(crate) has_credentials: bool,
}

/// The facts in the error of a request. `object_store` gives them only as a text.
pub(crate) struct ServerAnswer {
    /// `None` if no answer has come.
    status: Option<u16>,
    code: Option<String>,
    /// The text before the body.
    summary: String,
}

impl ServerAnswer {
    pub(crate) fn of(error: &object_store::Error) -> Self {
        let cause = root_cause(error);
        let before_body = cause.split(['<', '{', '\n']).next().unwrap_or_default();
        let status = before_body.split_once("status code: ");
        let code = cause.split_once("<Code>");
        Self {
            status: status.and_then(|(_, rest)| rest.get(..3)?.parse().ok()),
            code: code.and_then(|(_, rest)| Some(rest.split('<').next()?.to_owned())),
            summary: before_body.trim_end_matches([':', ' ']).to_owned(),
        }
    }

    /// True if a read began behind the end of its object.
    pub(crate) fn is_beyond_end(&self) -> bool {
        self.status == Some(416)
    }

    pub(crate) fn is_denial(&self) -> bool {
        self.code.as_deref() == Some("AccessDenied")
    }

    /// True for a conflict that does not show that the object exists.
    pub(crate) fn is_other_conflict(&self) -> bool {
        let exists = |code: &str| code.ends_with("AlreadyExists");
        self.status == Some(409) && !self.code.as_deref().is_none_or(exists)
    }

    /// True if the same request may succeed later.
    fn is_transient(&self) -> bool {
        // Another write of the name was in progress, or the body has come too slowly.
        let codes = [
            "ConditionalRequestConflict",
            "OperationAborted",
            "RequestTimeout",
        ];
        matches!(self.status, None | Some(408 | 429 | 500..))
            || (self.code.as_deref()).is_some_and(|code| codes.contains(&code))
    }
}

impl StoreServer {
    /// True if it is reached without TLS.
    pub(crate) fn is_plain(&self) -> bool {
        (self.endpoint.as_ref()).is_some_and(|url| url.starts_with("http://"))
    }

    /// The error for a request about the object `name`.
    pub(crate) fn explain(&self, answer: &ServerAnswer, name: &str) -> StoreError {
        let server = self.endpoint.as_deref().unwrap_or(self.maker.name);
        let credentials = self.maker.credentials;
        let why = answer.code.as_ref().unwrap_or(&answer.summary);

        let fix = match why.as_str() {
            "InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated" => {
                return StoreError::Cold(name.to_owned());
            }
            "NotImplemented" => return StoreError::Unfit("it lacks a request that they need"),
            "NoSuchBucket" => "create the bucket first",
            "ContainerNotFound" => "create the container first",
            "InvalidAccessKeyId"
            | "SignatureDoesNotMatch"
            | "InvalidToken"
            | "ExpiredToken"
            | "AuthenticationRequired"
            | "AuthenticationFailed" => &format!("check {credentials}"),
            "AccessDenied" | "AuthorizationPermissionMismatch" => {
                "a restore needs the rights to list and get objects, a backup also those to put and delete them"
            }
            "AuthorizationHeaderMalformed" | "PermanentRedirect" => "check AWS_REGION",
            "RequestTimeTooSkewed" => "check the clock of this machine",
            _ if why.contains("UnknownIssuer") => {
                return StoreError::Unavailable(format!(
                    "the certificate of {server} is from an unknown authority (UnknownIssuer); set SSL_CERT_FILE to the PEM file of that authority"
                ));
            }
            _ => {
                let text = if self.has_credentials {
                    format!("a request to {server} failed: {why}")
                } else {
                    format!(
                        "without {credentials}, a request for the role of this machine, or to {server}, failed: {why}"
                    )
                };
                return if answer.is_transient() {
                    StoreError::Unavailable(text)
                } else {
                    StoreError::Refused(text)
                };
            }
        };
        StoreError::Refused(format!("{server} answers {why}; {fix}"))
    }
}

/// The innermost cause of `error`.
pub(crate) fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
