//! Gets the credentials of an AWS account, and signs requests with them.
//!
//! There are three sources: a file, and the two ways in which EKS gives a pod a role. With *IRSA*
//! (IAM roles for service accounts), the pod's token is exchanged at AWS's token service STS. With
//! *Pod Identity*, an agent on the node exchanges it.
//!
//! The library reqsign does the signing. It sees neither the environment nor a home folder, so it
//! cannot fall back to anything else, such as the metadata service of the node.

use std::fmt;

use aws_lc_rs::hmac;
use bytes::Bytes;
use reqsign_aws_v4::{
    AssumeRoleWithWebIdentityCredentialProvider, Credential, ECSCredentialProvider, RequestSigner,
};
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{Context, ErrorKind, FileRead, HttpSend, SignRequest, Signer};
use runtime_kit::ErrorClass;
use sha2::{Digest, Sha256};
use url::Url;

use super::config::Ec2Config;
use crate::Error;
use crate::config_checks::is_loopback;
use crate::credentials_file::CredentialsFile;
use crate::http::Http;

/// Returns the value of an environment variable.
pub(super) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The addresses of the Pod Identity agent on each node of EKS.
const AGENT_HOSTS: [&str; 2] = ["169.254.170.23", "[fd00:ec2::23]"];

pub(super) struct Credentials {
    context: Context,
    source: Source,
}

enum Source {
    File(CredentialsFile<Credential>),
    /// The pod's role. The signer keeps temporary credentials, and renews them two minutes before
    /// they expire.
    Pod(Signer<Credential>),
}

impl Credentials {
    /// # Errors
    /// The file cannot be used, or there is no file and the pod has no identity.
    pub(super) fn new(
        config: &Ec2Config,
        variables: Variables<'_>,
        http: &Http,
    ) -> Result<Self, Error> {
        let context = Context::new()
            .with_crypto(Sha256Only)
            .with_file_read(TokenFiles)
            .with_http_send(Transport(http.clone()));
        let source = match &config.credentials_file {
            Some(path) => {
                let file = CredentialsFile::open(
                    path,
                    "credentials file",
                    "ec2.credentialsFile",
                    parse_file,
                )?;
                Source::File(file)
            },
            None => Source::Pod(find_pod_identity(config, variables, context.clone())?),
        };
        Ok(Self { context, source })
    }

    pub(super) async fn sign(
        &self,
        region: &str,
        head: &mut http::request::Parts,
    ) -> Result<(), Error> {
        let credential = match &self.source {
            Source::File(file) => Credential::clone(&*file.read().await?),
            Source::Pod(signer) => signer.credential_for(None).await.map_err(to_error)?,
        };
        let signer = RequestSigner::new("ec2", region);
        let signed = signer.sign_request(&self.context, head, Some(&credential), None);
        signed.await.map_err(to_error)
    }
}

/// Finds the pod's identity in the environment variables. It prefers IRSA to Pod Identity, as AWS's
/// SDKs do. If `ec2.endpoint` is on loopback, as in tests, credentials are requested only on
/// loopback too. So a test never reaches AWS, whatever its environment contains.
fn find_pod_identity(
    config: &Ec2Config,
    variables: Variables<'_>,
    context: Context,
) -> Result<Signer<Credential>, Error> {
    let non_empty_variable = |name| variables(name).filter(|value| !value.is_empty());
    let refuse = |message: &str| Err(Error::new(ErrorClass::Unauthenticated, message));
    let local_endpoint = config.endpoint.as_ref().filter(|url| is_loopback(url));
    let region = config.regions.first().map_or("", |region| &region.name);
    let signer = RequestSigner::new("ec2", region);
    if let Some(role) = non_empty_variable("AWS_ROLE_ARN")
        && let Some(token_file) = non_empty_variable("AWS_WEB_IDENTITY_TOKEN_FILE")
    {
        let mut sts =
            AssumeRoleWithWebIdentityCredentialProvider::with_config(role, token_file.into())
                .with_role_session_name("proxy-operator".into())
                .with_region(non_empty_variable("AWS_REGION").unwrap_or_else(|| region.to_owned()))
                .with_regional_sts_endpoint();
        if let Some(local) = local_endpoint {
            sts = sts.with_sts_endpoint(local.as_str());
        }
        return Ok(Signer::new(context, sts, signer));
    }
    if let Some(url) = non_empty_variable("AWS_CONTAINER_CREDENTIALS_FULL_URI")
        && let Some(token_file) = non_empty_variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE")
    {
        if !is_allowed_agent(&url, local_endpoint) {
            return refuse(
                "AWS_CONTAINER_CREDENTIALS_FULL_URI is not the Pod Identity agent, or is not on loopback although \
                 ec2.endpoint is: correct it, or set ec2.credentialsFile",
            );
        }
        let agent = ECSCredentialProvider::new()
            .with_endpoint(url)
            .with_auth_token_file(token_file);
        return Ok(Signer::new(context, agent, signer));
    }
    refuse(
        "there are no credentials for AWS: give the operator's ServiceAccount a role with IRSA or Pod Identity and restart \
         the pod, or set ec2.credentialsFile (see docs/providers/ec2.md)",
    )
}

/// Whether the pod's token may be sent to this URL. Loopback is always allowed, and the agent of EKS
/// only if there is no `local_endpoint`.
fn is_allowed_agent(agent_url: &str, local_endpoint: Option<&Url>) -> bool {
    let Ok(url) = Url::parse(agent_url) else {
        return false;
    };
    if is_loopback(&url) {
        return true;
    }
    local_endpoint.is_none() && AGENT_HOSTS.contains(&url.host_str().unwrap_or_default())
}

/// Reads the profile `default` of a file like `~/.aws/credentials`.
fn parse_file(text: &str) -> Result<Credential, Error> {
    if !text.lines().any(|line| line.trim() == "[default]") {
        return Err(malformed_file("has no profile with the name default"));
    }
    Ok(Credential {
        access_key_id: required_value(text, "aws_access_key_id")?,
        secret_access_key: required_value(text, "aws_secret_access_key")?,
        session_token: optional_value(text, "aws_session_token")?,
        expires_in: None,
    })
}

fn required_value(text: &str, key: &str) -> Result<String, Error> {
    optional_value(text, key)?.ok_or_else(|| malformed_file(&format!("lacks {key}")))
}

/// Reads a value from the lines between `[default]` and the next profile. An empty one counts as
/// missing.
fn optional_value(text: &str, key: &str) -> Result<Option<String>, Error> {
    let default_profile = text
        .lines()
        .map(str::trim)
        .skip_while(|line| *line != "[default]")
        .skip(1)
        .take_while(|line| !line.starts_with('['));
    let value = default_profile
        .filter_map(|line| line.split_once('='))
        .find(|(name, _)| name.trim().eq_ignore_ascii_case(key))
        .map_or("", |(_, value)| value.trim());
    if value.is_empty() {
        return Ok(None);
    }
    if value.contains([' ', '\t', '"', '\'']) {
        let problem = format!("has quotes or a comment in the value of {key}");
        return Err(malformed_file(&problem));
    }
    Ok(Some(value.to_owned()))
}

fn malformed_file(problem: &str) -> Error {
    let message = format!(
        "ec2.credentialsFile {problem}: it needs the line [default], followed by aws_access_key_id = ID and \
         aws_secret_access_key = SECRET"
    );
    Error::new(ErrorClass::Unauthenticated, message)
}

fn to_error(error: reqsign_core::Error) -> Error {
    let (class, remedy) = if error.is_retryable() || error.kind() == ErrorKind::Unexpected {
        (ErrorClass::Transient, "")
    } else {
        let remedy = ": check that the role exists and trusts the operator's ServiceAccount";
        (ErrorClass::Unauthenticated, remedy)
    };
    Error::new(class, format!("cannot get credentials for AWS{remedy}")).caused_by(error)
}

/// Reads the pod's token again for each renewal, because Kubernetes rotates it.
#[derive(Debug)]
struct TokenFiles;

impl FileRead for TokenFiles {
    async fn file_read(&self, path: &str) -> reqsign_core::Result<Vec<u8>> {
        Ok(tokio::fs::read(path).await?)
    }
}

/// Lets reqsign send its requests through our HTTP client.
struct Transport(Http);

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transport")
    }
}

impl HttpSend for Transport {
    async fn http_send(
        &self,
        request: http::Request<Bytes>,
    ) -> reqsign_core::Result<http::Response<Bytes>> {
        let (head, body) = request.into_parts();
        let what = format!("call {}", head.uri);
        let request = self.0.client().request(head.method, head.uri.to_string());
        let sent = self.0.send(&what, request.headers(head.headers).body(body));
        let response = sent.await.map_err(anyhow::Error::from)?;
        let head = http::Response::builder().status(response.status);
        Ok(head.body(response.body.into())?)
    }
}

/// The two algorithms that AWS's signatures need.
#[derive(Debug)]
struct Sha256Only;

impl CryptoProvider for Sha256Only {
    fn sha256(&self, input: &[u8]) -> reqsign_core::Result<[u8; 32]> {
        Ok(Sha256::digest(input).into())
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> reqsign_core::Result<[u8; 32]> {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input);
        Ok(tag.as_ref().try_into().map_err(anyhow::Error::from)?)
    }

    fn sha1(&self, _: &[u8]) -> reqsign_core::Result<[u8; 20]> {
        Err(reqsign_core::Error::config_invalid("SHA-1 is not offered"))
    }

    fn hmac_sha1(&self, _: &[u8], input: &[u8]) -> reqsign_core::Result<[u8; 20]> {
        self.sha1(input)
    }
}

#[cfg(test)]
#[path = "credentials_tests.rs"]
mod tests;
