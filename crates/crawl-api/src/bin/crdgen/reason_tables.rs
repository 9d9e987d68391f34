//! Generates a copy of the table in `lease/denial.rs`, which lists the reasons for which a lease is denied. The Python
//! client gets what ends each reason.

use crawl_api::lease::denial::{EndedBy, QUOTA_EXCEEDED, Reason};

const ORIGIN: &str =
    "`make manifests` generates this file from crates/crawl-api/src/lease/denial.rs.";

/// The path of each copy in the repository, and its text.
pub(crate) fn files() -> [(&'static str, String); 1] {
    [(
        "clients/python/src/crawl_leases/_kube/reasons.py",
        python_module(),
    )]
}

fn python_module() -> String {
    let mut enum_members = Vec::new();
    let mut rows = String::new();
    for reason in Reason::ALL {
        let member = python_enum_member(reason.ended_by());
        rows.extend([format!("    \"{}\": EndedBy.{member},\n", reason.name())]);
        let line = format!("    {member} = auto()\n");
        if !enum_members.contains(&line) {
            enum_members.push(line);
        }
    }
    let enum_members = enum_members.concat();
    format!(
        r#""""What ends each reason for which a lease is denied.

{ORIGIN}
"""

from enum import Enum, auto


class EndedBy(Enum):
{enum_members}

ENDED_BY = {{
{rows}}}

QUOTA_EXCEEDED = "{QUOTA_EXCEEDED}"
"#
    )
}

fn python_enum_member(ended_by: EndedBy) -> &'static str {
    match ended_by {
        EndedBy::ReleaseInPool => "RELEASE_IN_POOL",
        EndedBy::ReleaseForTarget => "RELEASE_FOR_TARGET",
        EndedBy::AnyRelease => "ANY_RELEASE",
        EndedBy::Time => "TIME",
        EndedBy::Recovery => "RECOVERY",
        EndedBy::Repair => "REPAIR",
        EndedBy::Nothing => "NOTHING",
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    #[test]
    fn the_copies_of_the_table_of_reasons_are_current() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        for (path, wanted) in super::files() {
            let found = std::fs::read_to_string(root.join(path)).unwrap_or_default();
            assert!(found == wanted, "{path} is stale: run `make manifests`");
        }
    }
}
