//! The objects in `Proxy.spec`: `exit`, `placement`, `cloudInit` and `auth`.
//!
//! A *session* here is a text in the user name or password, by which a vendor's gateway chooses the exit. Requests with the
//! same session get the same exit.

use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::proxy_credentials::Credentials;
use crate::text::single_line;

/// Whether a proxy has one exit IP or many, and what chooses among them.
#[derive(Serialize, Deserialize, JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ExitMode {
    /// One exit IP.
    #[default]
    Static,
    /// A gateway that chooses the exit IP by a session in the credentials.
    Session,
    /// A gateway that chooses another exit IP for each connection.
    Rotating,
}

/// Whether a proxy has one exit IP or many, and what chooses among them.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.mode != 'Session' || has(self.session)")
        .message("session is required when exit.mode is Session: it has the template of the user name or password")
        .reason(Reason::FieldValueRequired)
        .field_path(".session"),
    validation = Rule::new("self.mode == 'Session' || !has(self.session)")
        .message("session is forbidden unless exit.mode is Session")
        .reason(Reason::FieldValueForbidden)
        .field_path(".session")
)]
pub struct Exit {
    /// Static (one exit IP), Session (a session in the credentials chooses it) or Rotating (another one for
    /// each connection).
    #[serde(default)]
    pub mode: ExitMode,
    /// How a session is written into the user name or password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<ExitSession>,
}

/// How a session is written into the credentials of a gateway.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("self.usernameTemplate.contains('{{session}}') || has(self.passwordTemplate)")
        .message("usernameTemplate must contain {{session}}, unless the session is in passwordTemplate")
        .field_path(".usernameTemplate")
)]
pub struct ExitSession {
    /// The user name with the placeholder `{{session}}`, such as `customer-x-session-{{session}}`.
    /// `{{username}}` stands for the user name in the Secret of `auth.secretRef`.
    #[serde(default = "default_username_template")]
    #[schemars(length(min = 1, max = 253))]
    pub username_template: String,
    /// For vendors that expect the session in the password, such as `{{password}}_session-{{session}}`.
    /// `{{password}}` stands for the password in the Secret of `auth.secretRef`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    #[x_kube(
        validation = Rule::new("self.contains('{{password}}') && self.contains('{{session}}')")
            .message("passwordTemplate must contain {{password}} and {{session}}: the password itself belongs in the Secret"),
        validation = Rule::new("self.matches('^([^{}]|[{][{](password|session)[}][}])*$')")
            .message("passwordTemplate has no other placeholders than {{password}} and {{session}}")
    )]
    pub password_template: Option<String>,
    /// Number of characters of a session.
    #[serde(default = "default_session_length")]
    #[schemars(range(min = 4, max = 64))]
    pub length: u8,
    /// The characters that a session consists of.
    #[serde(default = "default_session_alphabet")]
    #[schemars(length(min = 2, max = 64), regex(pattern = "^[A-Za-z0-9._~-]+$"))]
    pub alphabet: String,
}

impl Exit {
    /// Whether all clients have the same exit. If not, the exit of a probe says nothing about the exits of
    /// leases.
    pub fn is_static(&self) -> bool {
        match self.mode {
            ExitMode::Static => true,
            ExitMode::Session | ExitMode::Rotating => false,
        }
    }
}

impl Default for ExitSession {
    fn default() -> Self {
        Self {
            username_template: default_username_template(),
            password_template: None,
            length: default_session_length(),
            alphabet: default_session_alphabet(),
        }
    }
}

impl ExitSession {
    /// Builds a session with the vendor's length and alphabet. Each byte of the seed picks one character, so the same
    /// seed gives the same session.
    pub fn session(&self, seed: &[u8; 64]) -> String {
        let alphabet: Vec<char> = self.alphabet.chars().collect();
        seed.iter()
            .take(usize::from(self.length))
            .filter_map(|byte| alphabet.get(usize::from(*byte).checked_rem(alphabet.len())?))
            .collect()
    }

    /// Whether the user name in the Secret is a part of the gateway's user name.
    pub fn needs_username(&self) -> bool {
        self.username_template.contains(USERNAME)
    }

    /// Names the first placeholder in the templates that does not exist, such as `{{country}}` or `{session}`, and the remedy.
    pub fn describe_unknown_placeholder(&self) -> Option<String> {
        let password_template = self.password_template.as_deref().unwrap_or_default();
        // Each template may have `SESSION`, and one placeholder of its own.
        let templates = [
            (&*self.username_template, USERNAME),
            (password_template, PASSWORD),
        ];
        templates.into_iter().find_map(|(template, known)| {
            let without_known = template.replace(SESSION, "").replace(known, "");
            let unknown = first_placeholder(&without_known)?;
            Some(format!(
                "{} is no placeholder, so the vendor would get it as it is written. This template can have {known} and \
                 {SESSION}: write out anything else, and create one pool for each country",
                single_line(unknown)
            ))
        })
    }

    /// The user name for the gateway. `username` is the one in the Secret.
    pub fn username(&self, username: &str, session: &str) -> String {
        self.username_template
            .replace(SESSION, session)
            .replace(USERNAME, username)
    }

    /// The credentials for the session of a seed. `stored` are those in the Secret.
    pub fn credentials(&self, stored: &Credentials, seed: &[u8; 64]) -> Credentials {
        let session = self.session(seed);
        let password_template = self.password_template.as_deref().unwrap_or(PASSWORD);
        Credentials {
            username: self.username(&stored.username, &session),
            password: password_template
                .replace(SESSION, &session)
                .replace(PASSWORD, &stored.password),
        }
    }
}

/// The text from the first brace up to and including the next closing braces, or up to the end if
/// there are none.
fn first_placeholder(text: &str) -> Option<&str> {
    let from_brace = &text[text.find(['{', '}'])?..];
    let from_closing_brace = from_brace.trim_start_matches(|c| c != '}');
    let after_placeholder = from_closing_brace.trim_start_matches('}');
    from_brace.strip_suffix(after_placeholder)
}

/// The placeholders of the templates in [`ExitSession`].
const SESSION: &str = "{{session}}";
const USERNAME: &str = "{{username}}";
const PASSWORD: &str = "{{password}}";

fn default_username_template() -> String {
    USERNAME.into()
}
fn default_session_length() -> u8 {
    8
}
fn default_session_alphabet() -> String {
    "abcdefghijklmnopqrstuvwxyz0123456789".into()
}

/// Zone, machine type, image and network of a managed instance. Defaults depend on the provider.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
pub struct Placement {
    /// The provider's zone or location, for example `europe-west1-b`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub zone: Option<String>,
    /// The provider's machine type, for example `e2-micro`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 128))]
    pub machine_type: Option<String>,
    /// The disk image to boot from, in the provider's notation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub image: Option<String>,
    /// The provider's network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub network: Option<String>,
    /// The provider's subnetwork.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub subnetwork: Option<String>,
    /// Whether the provider may take the instance back at any time, at a lower price.
    #[serde(default)]
    pub spot: bool,
}

/// First-boot configuration of an instance, inline or from a Secret.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.inline) != has(self.secretRef)")
        .message("exactly one of inline and secretRef is required")
)]
pub struct CloudInit {
    /// The configuration itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 65536))]
    #[x_kube(
        validation = Rule::new("self.trim() != ''")
            .message("inline is empty, and an instance without a configuration runs no proxy: fill it in, or leave cloudInit out")
    )]
    pub inline: Option<String>,
    /// A key of a Secret in the same namespace that holds the configuration. The Secret needs the label
    /// `crawl.example.com/cloud-init=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretKeyRef>,
}

/// A key of a Secret in the same namespace.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq, Hash)]
#[serde(rename_all = "camelCase")]
pub struct SecretKeyRef {
    /// The name of the Secret.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
    /// The key in the Secret's data.
    #[serde(default = "default_cloud_init_key")]
    #[schemars(length(min = 1, max = 253))]
    pub key: String,
}

fn default_cloud_init_key() -> String {
    "cloud-init".into()
}

/// A Secret in the same namespace.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, PartialEq, Eq, Hash)]
#[serde(rename_all = "camelCase")]
pub struct SecretRef {
    /// The name of the Secret.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
}

/// Credentials for the proxy, and the networks that may use it.
#[derive(Serialize, Deserialize, KubeSchema, Clone, Debug, Default, PartialEq, Eq)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!(has(self.secretRef) && self.generate)")
        .message("secretRef and generate exclude each other: name a Secret, or let the operator generate credentials")
        .field_path(".generate"),
    validation = Rule::new("!has(self.rotateSeconds) || self.generate")
        .message("rotateSeconds needs generate: the operator can change only credentials that it has generated")
        .field_path(".rotateSeconds"),
    validation = Rule::new("!has(self.perLease) || !self.perLease || self.generate || has(self.secretRef)")
        .message("perLease needs a key: set generate, or name a Secret with the key leaseKey in secretRef")
        .field_path(".perLease")
)]
pub struct Auth {
    /// A Secret in the same namespace with the keys `username` and `password`, or `leaseKey` for perLease. Its annotation
    /// `crawl.example.com/allowed-hosts` must have the endpoint's host, or `*` for a managed proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,
    /// Whether the operator generates credentials, in the Secret `<name>-proxy-auth`.
    #[serde(default)]
    pub generate: bool,
    /// Whether each lease gets its own login, which the machine refuses once the lease has ended or moved. Otherwise all
    /// holders get the same password. A cloudInit of your own needs the script of the template squid-per-lease.yaml.
    /// Another kind of login replaces the instance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub per_lease: bool,
    /// Maximum age of generated credentials, in seconds. After that the operator replaces the instance and its
    /// credentials. A pool replaces the whole member, as its `strategy` says.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 300, max = 31_536_000))]
    pub rotate_seconds: Option<u32>,
    /// Networks whose clients may use the proxy, in CIDR notation. The default is the whole Internet. The cloud-init template
    /// enforces them. For an External proxy, name the networks that it admits without a password, so that it does not count as open.
    #[serde(
        rename = "allowedCIDRs",
        default,
        skip_serializing_if = "Vec::is_empty"
    )]
    #[schemars(length(max = 64), inner(length(min = 3, max = 49)))]
    #[x_kube(
        validation = Rule::new("self.all(network, isCIDR(network))")
            .message("allowedCIDRs must be networks in CIDR notation, for example 198.51.100.0/24")
    )]
    #[x_kube(merge_strategy = ListMerge::Set)]
    pub allowed_cidrs: Vec<String>,
}

impl Auth {
    /// Whether `allowedCIDRs` keeps a part of the Internet out.
    pub fn limits_networks(&self) -> bool {
        Self::restricts_clients(&self.allowed_cidrs)
    }

    /// Whether a server that admits only these networks keeps a part of the Internet out.
    pub fn restricts_clients(networks: &[String]) -> bool {
        !networks.is_empty() && !super::networks::cover_internet(networks)
    }
}
