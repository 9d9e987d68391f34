//! Finds the error of cloud-init in the console output of an instance, so that the conditions of
//! its Proxy can say why it has never become healthy.
//!
//! Returns only the line with the error, because scripts may have printed secrets in other lines.

use crawl_api::proxy_secret::ProxySecret;

/// The number of characters to which a line is cut.
const MAX_LENGTH: usize = 200;
/// The text that stands in for a secret.
const MASK: &str = "***";
/// The text between the message of a condition and the error line that is appended to it.
const SEPARATOR: &str = "; cloud-init reports on the console: ";

/// Finds the line in which cloud-init reports an error. Masks the credentials in it.
pub(super) fn find_error(console: &str, credentials: Option<&ProxySecret>) -> Option<String> {
    let lines: Vec<_> = console.split(['\n', '\r']).map(printable).collect();
    let first = |matches: fn(&str) -> bool| lines.iter().find(|line| matches(line));
    // Lines of systemd have only the stage that failed, so lines of cloud-init are preferred.
    let line = first(is_cloud_init_error)
        .or_else(|| first(is_systemd_error))
        .or_else(|| first(is_input_warning))?;
    Some(shorten(&mask(line.trim(), credentials)))
}

/// Appends an error line from the console to the message of a condition.
pub(super) fn append(message: &str, line: &str) -> String {
    format!("{message}{SEPARATOR}{line}")
}

/// Returns the message of a condition without the error line that [`append`] has added.
pub(super) fn strip(message: &str) -> &str {
    message.split(SEPARATOR).next().unwrap_or_default()
}

/// Whether cloud-init itself reports a failure in this line, as in `… - util.py[WARNING]: Failed
/// running /var/lib/cloud/instance/scripts/runcmd [1]`. Most other warnings are harmless.
fn is_cloud_init_error(line: &str) -> bool {
    let after = |level: &str| line.split_once(level).map(|(_, text)| text);
    if after(".py[ERROR]: ").is_some() || after(".py[CRITICAL]: ").is_some() {
        return true;
    }
    after(".py[WARNING]: ").is_some_and(|text| {
        // Every instance without a cloud-init logs this.
        let harmless = text.contains("empty cloud config");
        // Without their first letter, these words match in upper and in lower case.
        let failed = text.contains("ailed") || text.contains("ailure");
        failed && !harmless && !is_input_warning(line)
    })
}

/// Whether this line warns that cloud-init does not understand a part of its input, and continues.
/// That part may come from the image, so the warning counts only if nothing has failed.
fn is_input_warning(line: &str) -> bool {
    line.split_once(".py[WARNING]: ").is_some_and(|(_, text)| {
        text.starts_with("Unhandled ")
            || text.starts_with("Invalid ")
            || text.contains("failed schema validation")
    })
}

/// Whether systemd reports in this line that a stage of cloud-init has failed, as in `[FAILED]
/// Failed to start cloud-final.service - Cloud-init: Final Stage.`
fn is_systemd_error(line: &str) -> bool {
    line.split_once("Failed to start ")
        .is_some_and(|(_, unit)| unit.to_ascii_lowercase().contains("cloud"))
}

/// Removes colours and other control characters.
fn printable(line: &str) -> String {
    let mut out = String::with_capacity(line.len());
    let mut rest = line.chars();
    while let Some(next) = rest.next() {
        if next == '\u{1b}' {
            // A control sequence (ECMA-48, 5.4) ends with a character from @ to ~.
            if rest.next() == Some('[') {
                rest.find(|c| ('@'..='~').contains(c));
            }
        } else if !next.is_control() {
            out.push(next);
        }
    }
    out
}

/// Masks the password, in plain text and in the encodings of templates and URLs.
fn mask(line: &str, credentials: Option<&ProxySecret>) -> String {
    let Some(secret) = credentials else {
        return line.to_owned();
    };
    let username = secret.password().map_or("", |login| &login.username);
    let password = secret.reveal();
    let base64 = |text: &str| data_encoding::BASE64.encode(text.as_bytes());
    let in_url: String = url::form_urlencoded::byte_serialize(password.as_bytes()).collect();
    let forms = [
        password.to_owned(),
        base64(password),
        base64(&format!("{username}:{password}")),
        in_url,
    ];
    forms
        .iter()
        .filter(|form| !form.is_empty())
        .fold(line.to_owned(), |line, form| line.replace(form, MASK))
}

fn shorten(line: &str) -> String {
    match line.char_indices().nth(MAX_LENGTH) {
        None => line.to_owned(),
        Some((at, _)) => format!("{}…", &line[..at]),
    }
}

#[cfg(test)]
mod tests {
    use crawl_api::proxy_credentials::Credentials;

    use super::*;

    fn credentials(password: &str) -> ProxySecret {
        ProxySecret::Password(Credentials {
            username: "user".into(),
            password: password.into(),
        })
    }

    const RUNCMD: &str = "2026-11-30 10:00:00,000 - util.py[WARNING]: Failed running \
                          /var/lib/cloud/instance/scripts/runcmd [100]";

    #[test]
    fn the_first_error_line_of_cloud_init_is_found() {
        let console = format!(
            "[  OK  ] Started cron\r\n\
             [\u{1b}[0;1;31mFAILED\u{1b}[0m] Failed to start cloud-final.service - Final Stage.\r\n\
             E: Unable to locate package squid\n{RUNCMD}\n\
             2026-11-30 10:00:01,000 - cc_scripts_user.py[WARNING]: Failed to run module scripts_user\n\
             Cloud-init v. 22.4.2 finished at Mon, 30 Nov 2026 10:00:01 +0000. Up 21 seconds\n"
        );
        assert_eq!(find_error(&console, None).as_deref(), Some(RUNCMD));
    }

    #[test]
    fn every_kind_of_error_is_found_and_a_successful_boot_has_none() {
        for line in [
            "x - schema.py[WARNING]: Invalid cloud-config provided: apt: wrong",
            "x - __init__.py[WARNING]: Unhandled non-multipart (text/x-not-multipart) userdata",
            "x - util.py[WARNING]: Failed loading yaml blob. Invalid format at line 3",
            "x - main.py[ERROR]: failed stage init",
            "x - main.py[CRITICAL]: no datasource",
            "[FAILED] Failed to start Execute cloud user/final scripts.",
            "Failed to start cloud-config.service - Apply settings specified in cloud-config.",
        ] {
            assert_eq!(find_error(line, None).as_deref(), Some(line));
        }
        let good = "[  OK  ] Finished cloud-final.service\n\
                    x - util.py[WARNING]: Failed at merging in cloud config part: empty cloud config\n\
                    x - cc_ssh.py[WARNING]: no keys were generated\n\
                    [FAILED] Failed to start exim4.service\n\
                    Cloud-init v. 22.4.2 finished at Mon, 30 Nov 2026. Up 21 seconds\n";
        assert_eq!(find_error(good, None), None);
        assert_eq!(find_error("", None), None);
    }

    #[test]
    fn control_characters_are_removed_and_long_lines_are_cut() {
        let long = format!("\u{1b}[31m{RUNCMD}\u{1b}[0m\u{7} {}", "é".repeat(500));
        let shown = find_error(&long, None).unwrap();
        assert!(shown.starts_with(RUNCMD), "{shown}");
        assert_eq!(shown.chars().count(), MAX_LENGTH + 1);
        assert!(!shown.chars().any(char::is_control));
    }

    #[test]
    fn a_password_in_the_line_is_masked() {
        let password = "s3cr+t /x";
        let base64 = data_encoding::BASE64.encode(password.as_bytes());
        let line = format!(
            "x - util.py[WARNING]: Failed running curl -u user:{password} {base64} s3cr%2Bt+%2Fx"
        );
        let console = format!("+ PASSWORD={password}\n{line}\n");
        let shown = find_error(&console, Some(&credentials(password))).unwrap();
        assert_eq!(
            shown,
            "x - util.py[WARNING]: Failed running curl -u user:*** *** ***"
        );
    }

    #[test]
    fn strip_removes_what_append_added() {
        let both = append("no probe has succeeded", RUNCMD);
        assert!(both.ends_with(RUNCMD));
        assert_eq!(strip(&both), "no probe has succeeded");
        assert_eq!(strip("plain"), "plain");
    }

    #[test]
    fn a_warning_about_the_input_does_not_hide_a_later_failure() {
        for warning in [
            "x - schema.py[WARNING]: Invalid cloud-config provided: apt: wrong",
            "x - schema.py[WARNING]: cloud-config failed schema validation!",
            "x - __init__.py[WARNING]: Unhandled unknown content-type (text/plain) userdata",
        ] {
            for failure in [RUNCMD, "[FAILED] Failed to start cloud-final.service"] {
                let console = format!("{warning}\n{failure}\n");
                assert_eq!(find_error(&console, None).as_deref(), Some(failure));
            }
        }
    }
}
