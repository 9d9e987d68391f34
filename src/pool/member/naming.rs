//! The names of a pool's members, such as `eu-4zkl4` in the pool `eu`.

use crawl_api::pool::ProxyPool;
use kube::ResourceExt;

/// Builds a member's name from the pool's name and five characters that are derived from `seed`.
pub(in crate::pool) fn build_name(pool: &ProxyPool, seed: &[u8]) -> String {
    let suffix: String = seed
        .iter()
        .take(SUFFIX_LENGTH)
        .map(|byte| char::from(ALPHABET[usize::from(*byte) % ALPHABET.len()]))
        .collect();
    format!("{}-{suffix}", pool.name_any())
}

/// The characters of the suffix of a member's name. There are no vowels, so it spells no words.
const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
const SUFFIX_LENGTH: usize = 5;

/// Extracts the pool's name from a member's name. Returns `None` for a name of another form.
pub(crate) fn pool_in_name(member: &str) -> Option<&str> {
    let (pool, suffix) = member.rsplit_once('-')?;
    let fits = suffix.len() == SUFFIX_LENGTH && suffix.bytes().all(|byte| ALPHABET.contains(&byte));
    fits.then_some(pool)
}
