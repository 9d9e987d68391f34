//! The stored records of bans. Each holds one [`BanFact`] that outlives the ban's cooldown, and that a restarted
//! server would otherwise forget.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::bad_exits::ExitKey;
use super::ban_history::{BanLevels, HistoryKey};
use super::report_limit::ReportedExit;
use crate::allocator::model::record_op::RecordOp;

const KEY_PREFIX: &str = "/internal/bans/";
/// The prefix of the records of bad exits.
const BAD_EXIT_PREFIX: &str = "/internal/bad-exits/";
pub(crate) const KEY_PREFIXES: [&str; 2] = [KEY_PREFIX, BAD_EXIT_PREFIX];

/// Identifies a record. The variants are those of [`BanFact`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum BanKey {
    Levels(HistoryKey),
    Reported(ReportedExit),
    BadExit(ExitKey),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum BanFact {
    /// How often a site has refused the exit in a row, which decides the length of its next cooldown.
    Levels(HistoryKey, BanLevels),
    /// The exit counts against the limit on how many exits one namespace can put in cooldown for everybody.
    Reported(ReportedExit),
    /// The exit is chosen last for this site and namespace.
    BadExit(ExitKey),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BanRecord {
    pub(crate) fact: BanFact,
    /// When it is forgotten.
    pub(crate) until: Timestamp,
}

impl BanRecord {
    pub(crate) fn decode(value: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(value)
    }
}

impl BanKey {
    /// The operation that stores `record` under this key, or deletes the stored one if `record` is `None`.
    pub(crate) fn write(&self, record: Option<&BanRecord>) -> RecordOp {
        let digest = Sha256::digest(json(self));
        let hex_bytes = digest.iter().map(|byte| format!("{byte:02x}"));
        let hash: String = hex_bytes.collect();
        let prefix = match self {
            Self::Levels(_) | Self::Reported(_) => KEY_PREFIX,
            Self::BadExit(_) => BAD_EXIT_PREFIX,
        };
        let key = format!("{prefix}{hash}").into();
        match record {
            Some(record) => RecordOp::Put(key, json(record).into()),
            None => RecordOp::Delete(key),
        }
    }
}

#[expect(
    clippy::expect_used,
    reason = "strings and numbers always have a JSON form"
)]
fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("a ban has a JSON form")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_records_can_be_decoded() {
        for fact in [
            r#"{"levels":[{"exit":"e","target":"t","namespace":"n","shared":true},{"rateLimits":0,"bans":2}]}"#,
            r#"{"reported":{"reporter":"r","pool":{"pool":{"namespace":"n","name":"eu"}},"exit":"e"}}"#,
            r#"{"badExit":{"namespace":"n","target":"t","exit":"e"}}"#,
        ] {
            let stored = format!(r#"{{"fact":{fact},"until":"2030-01-01T00:00:00Z"}}"#);
            assert_eq!(
                json(&BanRecord::decode(stored.as_bytes()).unwrap()),
                stored.as_bytes()
            );
        }
    }
}
