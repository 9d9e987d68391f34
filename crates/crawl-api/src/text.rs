//! Makes text from users and other servers safe to show in conditions, in events and on a terminal.

/// Escapes line breaks and other control characters, so that a text cannot begin a line of its own or control a terminal.
/// A text that was escaped before stays the same.
pub fn single_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        // Unicode has two line breaks that are no control characters.
        if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}') {
            line.extend(c.escape_default());
        } else {
            line.push(c);
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_and_control_characters_are_escaped_once() {
        let line = single_line("\"grün\"\r\n\u{85}\u{2028}\u{1b}[2J");
        assert_eq!(line, r#""grün"\r\n\u{85}\u{2028}\u{1b}[2J"#);
        assert_eq!(single_line(&line), line);
    }
}
