//! The steps of the model-based test that write: one write, concurrent ones, writes during which a
//! server is killed, and the deletion of a collection.
//!
//! Each step notes in [`Effects`] which changes must follow from its responses. It ends with
//! [`Driver::write_sentinel_and_update_model`], which checks that exactly these have happened.

use std::time::Duration;

use futures::future::join_all;
use rand::RngExt;
use serde_json::json;

use super::Driver;
use crate::model::{Label, View};
use crate::writes::{COLORS, Effects, NAMESPACES, Op, collection};

/// What is killed during a step's writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kill {
    Nothing,
    /// The replica with this index. It is started again after the writes.
    Replica(usize),
}

impl Driver {
    /// Sends `count` concurrent writes, and brings the model up to date.
    pub(super) async fn write(&mut self, count: usize, kill: Kill) {
        let mut ops = Vec::new();
        for _ in 0..count {
            self.last_write += 1;
            let op = Op::random(&mut self.rng, &self.model, self.last_write);
            ops.push((self.any_client(), op));
        }
        let writing = ops.iter().map(|(client, op)| async move {
            let (method, path, body) = op.request();
            client.call(method, &path, body).await
        });
        // The kill comes within 4 ms, so that it can hit a write at any stage.
        let delay = Duration::from_micros(self.rng.random_range(0..4000));
        let killing = async {
            if let Kill::Replica(replica) = kill {
                tokio::time::sleep(delay).await;
                self.replicas.kill(replica);
            }
        };
        let (responses, ()) = tokio::join!(join_all(writing), killing);
        if let Kill::Replica(replica) = kill {
            self.replicas.start(replica).await;
            self.allow_ended_watches();
        }
        let mut effects = Effects::default();
        for ((_, op), response) in ops.into_iter().zip(responses) {
            let Ok((status, response)) = response else {
                self.count("lost responses");
                effects.add_unanswered(op);
                continue;
            };
            // The status can only be predicted for a single write without a kill.
            if count == 1 && kill == Kill::Nothing {
                let expected = op.status(self.model.now());
                assert_eq!(status, expected, "{op:?}: {response}");
            }
            effects.add_response(&op, &self.model, status, &response);
        }
        self.write_sentinel_and_update_model(effects).await;
    }

    /// Deletes all objects of one color in one namespace. The response must list exactly these.
    pub(super) async fn delete_collection(&mut self) {
        let namespace = NAMESPACES[self.rng.random_range(0..NAMESPACES.len())];
        let view = View {
            namespace: Some(namespace),
            name: None,
            label: Some(Label::Is(
                "color",
                COLORS[self.rng.random_range(0..COLORS.len())],
            )),
        };
        let path = format!("{}?{}", collection(view.namespace), view.query());
        let client = self.any_client();
        let (status, response) = client.call("DELETE", &path, None).await.unwrap();
        assert_eq!(status, 200, "{response}");
        let expected = self.model.list(&view, self.model.latest());
        assert_eq!(response["items"], json!(expected));
        let mut effects = Effects::default();
        effects.add_deleted_collection(&self.model, &response);
        self.count("collections deleted");
        self.write_sentinel_and_update_model(effects).await;
    }

    pub(super) async fn kill_during_write(&mut self) {
        let replica = self.rng.random_range(0..self.replicas.count());
        let writes = self.rng.random_range(1..8);
        self.write(writes, Kill::Replica(replica)).await;
        self.count("kills during a write");
    }
}
