//! The messages about the lines and columns of a pool's list of proxies that are not used.

use crawl_api::conditions as c;
use proxy_list::UnusedLine;
use runtime_kit::plural::count_with;

use crate::pool::list::secrets::ListData;

/// The largest number of lines or columns that a condition names.
const MAX_LINES: usize = 10;
/// The length to which a message shortens the name of a column.
const MAX_NAME_BYTES: usize = 40;

/// The reason and the message of the condition `ListValid`, if some lines are not used. `mentioned`
/// is the number of members that stay because of them.
pub(super) fn problem(list: &ListData, mentioned: usize) -> Option<(&'static str, String)> {
    let ListData {
        endpoints, unused, ..
    } = list;
    if unused.is_empty() {
        return None;
    }
    let lines = endpoints.len() + unused.len();
    let unused_lines = describe(unused);
    let verb = if unused.len() == 1 { "is" } else { "are" };
    let members_stay = if mentioned == 0 {
        String::new()
    } else {
        let members = count_with(
            mentioned,
            "member stays as it is until its line is corrected",
            "members stay as they are until their lines are corrected",
        );
        format!(". {members}")
    };
    let message = format!(
        "{} of {lines} lines {verb} not used{unused_lines}{members_stay}",
        unused.len()
    );
    Some((c::REASON_INVALID_LINES, message))
}

/// A sentence that names the ignored columns of a list, if there are any.
pub(super) fn describe_ignored(columns: &[String]) -> Option<String> {
    let quoted = |name: &String| format!("{:?}", runtime_kit::shortened(name, MAX_NAME_BYTES));
    let mut names: Vec<_> = columns.iter().take(MAX_LINES).map(quoted).collect();
    if columns.len() > MAX_LINES {
        names.push(format!("and {} more", columns.len() - MAX_LINES));
    }
    (!names.is_empty()).then(|| {
        format!(
            "the proxies have no login, and these columns are ignored: {}. If the login is among them, rename its \
             columns to username and password",
            names.join(", ")
        )
    })
}

/// The end of a message, which names the first lines that are not used, and why. It begins with a
/// colon, and is empty if all lines are used.
pub(in crate::pool) fn describe(unused: &[UnusedLine]) -> String {
    let mut lines: Vec<_> = unused.iter().map(ToString::to_string).collect();
    if lines.len() > MAX_LINES {
        lines.truncate(MAX_LINES);
        lines.push(format!("and {} more", unused.len() - MAX_LINES));
    }
    if lines.is_empty() {
        String::new()
    } else {
        format!(": {}", lines.join("; "))
    }
}
