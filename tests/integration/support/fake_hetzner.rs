//! Runs the fake Hetzner Cloud, and adds the controls that only this fake has to those of
//! [`FakeCloud`]. Hetzner calls an instance a *server*.

use std::ops::Deref;

use http::Method;
use serde_json::Value;

use crate::support::fake_cloud::FakeCloud;

pub(crate) struct FakeHetzner(FakeCloud);

impl Deref for FakeHetzner {
    type Target = FakeCloud;

    fn deref(&self) -> &FakeCloud {
        &self.0
    }
}

impl FakeHetzner {
    pub(crate) async fn start(flags: &[&str]) -> Self {
        Self(FakeCloud::start("hetzner", flags).await)
    }

    /// Accepts only these tokens. Each is `read` or `readWrite`.
    pub(crate) async fn accept_tokens(&self, tokens: Value) {
        self.call(Method::PUT, "tokens", tokens.to_string()).await;
    }

    /// Switches a server off without the operator.
    pub(crate) async fn switch_off(&self, server: &str) {
        let path = format!("switch-off?server={server}");
        self.call(Method::POST, &path, String::new()).await;
    }

    /// Deletes a server without the operator.
    pub(crate) async fn remove(&self, server: &str) {
        let path = format!("remove?server={server}");
        self.call(Method::POST, &path, String::new()).await;
    }
}
