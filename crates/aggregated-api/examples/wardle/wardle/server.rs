//! Builds the example's server from its kinds and strategies.

use std::sync::Arc;

use aggregated_api::registry::{Collection, DefaultStrategy, Resource, Versions};
use aggregated_api::server::{Server, ServerConfig};

use crate::wardle::kinds::{Fischer, Flunder, FlunderV1alpha1};
use crate::wardle::strategy::FlunderStrategy;

/// A server for the two made-up kinds of `k8s.io/sample-apiserver`, `Flunder` and `Fischer`.
pub(crate) async fn sample_server(config: ServerConfig) -> anyhow::Result<Server> {
    let server = Server::start(config).await?;
    let flunders: Collection<Flunder> =
        server.collection_with_versions(Versions::add::<FlunderV1alpha1>)?;
    let fischers: Collection<Fischer> = server.collection()?;
    let strategy = FlunderStrategy {
        flunders: flunders.resource().clone(),
        fischers: fischers.clone(),
    };
    // `Resource::crud` would add the subresource `status`, which the flunders of `sample-apiserver` do not have.
    let flunders = Resource::new(flunders)
        .create(Arc::new(strategy))
        .update(Arc::new(DefaultStrategy))
        .delete(Arc::new(DefaultStrategy));
    Ok(server.resource(flunders).resource(Resource::crud(fischers)))
}
