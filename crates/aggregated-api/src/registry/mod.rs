//! The resources of a server. A [`Collection`] has the objects of a kind. A [`Resource`] says which operations clients
//! can use, and has a strategy for each of them, which is a set of hooks such as `validate`. A [`ComputedResource`] has
//! objects that are not stored.

pub(crate) mod cache;
pub(crate) mod collection;
mod computed;
pub(crate) mod context;
pub(crate) mod entry;
pub(crate) mod kind_cache;
mod labels;
mod managed_fields;
mod metadata;
pub(crate) mod read;
pub(crate) mod reader;
pub(crate) mod resource;
mod store_history;
pub(crate) mod strategy;
pub(crate) mod version;
pub(crate) mod watch;
pub(crate) mod write;

pub use self::cache::StoreCache;
pub use self::collection::{Collection, Written};
pub use self::computed::{ComputedResource, ReadStrategy, ReviewStrategy};
pub use self::context::RequestCtx;
pub use self::kind_cache::{HistoryLimits, ObjectCounts};
pub use self::resource::Resource;
pub use self::strategy::{
    CommitHook, CreatePlan, CreateStrategy, DefaultStrategy, DeleteStrategy, Object,
    SubresourceStrategy, SubresourceWrite, TxnExtras, UnstoredChanges, UpdateStrategy,
};
pub use self::version::{Convert, Versions};
pub use crate::schema::resource_info::InvalidResource;
