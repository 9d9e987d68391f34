//! The provider types: the values of `type` in the providers file.
//!
//! **To add one**, add its module to `mod.rs`, import its configuration here, and add a line to the list at the end
//! of this file.
//!
//! An entry with `type: gcp` has its settings under the key `gcp`. These settings are called its
//! *block*.

use std::sync::Arc;

use serde::Deserialize;
use serde_saphyr::Spanned;

use super::digitalocean::DigitalOceanConfig;
use super::ec2::Ec2Config;
use super::gcp::GcpConfig;
use super::hetzner::HetznerConfig;
use super::mock::MockConfig;
use super::provider::ProviderConfig;

/// A provider type, and its block in an entry of the providers file.
pub(super) struct TypeBlock {
    pub(super) type_name: &'static str,
    pub(super) example: &'static str,
    /// The line and the content of the block, if the entry has it.
    pub(super) found: Option<(u64, Arc<dyn ProviderConfig>)>,
}

impl TypeBlock {
    fn new<C>(type_name: &'static str, block: Option<&Spanned<C>>) -> Self
    where
        C: ProviderConfig + Clone + 'static,
    {
        let found = |block: &Spanned<C>| -> (u64, Arc<dyn ProviderConfig>) {
            (block.referenced.line(), Arc::new(block.value.clone()))
        };
        Self {
            type_name,
            example: C::example(),
            found: block.map(found),
        }
    }
}

/// From a list of `name: configuration type`, defines `TYPE_NAMES` and the struct `FileEntry`,
/// which has an optional field for each type.
macro_rules! provider_types {
    ($($type_name:ident: $config:ty),+ $(,)?) => {
        pub(super) const TYPE_NAMES: &[&str] = &[$(stringify!($type_name)),+];

        /// An entry of the providers file. The block of each type is a field, so that unknown keys
        /// in it are reported with their line.
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields, rename_all = "camelCase")]
        pub(super) struct FileEntry {
            pub(super) name: Spanned<String>,
            #[serde(rename = "type")]
            pub(super) type_name: Spanned<String>,
            #[serde(default)]
            pub(super) calls_per_hour: Option<Spanned<u32>>,
            #[serde(default)]
            pub(super) creates_per_minute: Option<Spanned<u32>>,
            $(#[serde(default)] $type_name: Option<Spanned<$config>>,)+
        }

        impl FileEntry {
            pub(super) fn type_blocks(&self) -> Vec<TypeBlock> {
                vec![$(TypeBlock::new(stringify!($type_name), self.$type_name.as_ref())),+]
            }
        }
    };
}

provider_types! {
    mock: MockConfig,
    gcp: GcpConfig,
    hetzner: HetznerConfig,
    ec2: Ec2Config,
    digitalocean: DigitalOceanConfig,
}
