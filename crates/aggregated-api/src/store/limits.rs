//! The limits of a transaction. Every backend checks them first in [`txn`](super::Store::txn).

use super::{Compare, Error, MAX_OPERATIONS, Op, SERVED_PREFIX};

/// Up to this number of keys, [`repeated_key`] compares all pairs, which is then faster than sorting them.
const FEW_KEYS: usize = 8;

/// The key that an operation changes.
pub(super) fn op_key(op: &Op) -> &str {
    match op {
        Op::Put(key, _) | Op::Delete(key) => key,
    }
}

/// Checks a transaction, which may have at most `max_bytes` of keys and values. Returns their size in bytes.
///
/// # Errors
/// The transaction exceeds a limit.
pub(super) fn check(max_bytes: usize, compares: &[Compare], ops: &[Op]) -> Result<usize, Error> {
    let count = compares.len() + ops.len();
    if count > MAX_OPERATIONS {
        return Err(Error::Limit(format!(
            "{count} operations, of which at most {MAX_OPERATIONS} are allowed; split it"
        )));
    }
    let compared = compares.iter().map(|compare| match compare {
        Compare::ModRevision(key, _) | Compare::Version(key, _) => key.len(),
    });
    let changed = ops.iter().map(|op| match op {
        Op::Put(key, value) => key.len() + value.len(),
        Op::Delete(key) => key.len(),
    });
    let bytes: usize = compared.chain(changed).sum();
    if bytes > max_bytes {
        return Err(Error::Limit(format!(
            "{bytes} bytes of keys and values, of which at most {max_bytes} are \
             allowed; store less in one object"
        )));
    }
    if let Some(key) = repeated_key(ops) {
        return Err(Error::Limit(format!(
            "key {key:?} is changed more than 1 time"
        )));
    }
    // Keys under `SERVED_PREFIX` are the objects that clients see.
    let served = ops
        .iter()
        .filter(|op| op_key(op).starts_with(SERVED_PREFIX))
        .count();
    if served > 1 {
        return Err(Error::Limit(format!(
            "{served} keys under {SERVED_PREFIX} are changed, of which at most 1 is allowed, so \
             that a watcher can resume between any two changes"
        )));
    }
    Ok(bytes)
}

/// Finds a key that more than one operation changes.
fn repeated_key(ops: &[Op]) -> Option<&str> {
    if ops.len() <= FEW_KEYS {
        for (index, op) in ops.iter().enumerate() {
            let key = op_key(op);
            if ops.iter().take(index).any(|earlier| op_key(earlier) == key) {
                return Some(key);
            }
        }
        return None;
    }
    let mut keys: Vec<&str> = ops.iter().map(op_key).collect();
    keys.sort_unstable();
    keys.array_windows()
        .find(|[one, other]| one == other)
        .map(|[one, _]| *one)
}
