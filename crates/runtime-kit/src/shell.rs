//! Quotes the values in commands that a person will paste into a shell.

/// Returns a text as one word of a command, in which a shell interprets nothing. It gets quotes only if it needs them.
pub fn word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._~:/@,%+".contains(c);
    if !text.is_empty() && !text.starts_with('~') && text.chars().all(is_plain) {
        text.to_owned()
    } else {
        quoted(text)
    }
}

/// Returns a text as one word in quotes, even if it would need none.
pub fn quoted(text: &str) -> String {
    // Unicode has two line breaks that are no control characters.
    let is_invisible = |c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}');
    if !text.contains(is_invisible) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    // The command must stay on one line, so use bash's `$'…'` with octal escapes. Single quotes get an octal escape too, so
    // that a shell without `$'…'` also reads one word.
    let escape = |byte: u8| match byte {
        b' '..=b'~' if !matches!(byte, b'\'' | b'\\') => char::from(byte).to_string(),
        _ => format!("\\{byte:03o}"),
    };
    format!("$'{}'", text.bytes().map(escape).collect::<String>())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn names_and_urls_need_no_quotes() {
        for text in [
            "fleet/eu-1",
            "shop.example.com",
            "http://a:b~@203.0.113.7:3128",
        ] {
            assert_eq!(word(text), text);
        }
    }

    #[test]
    fn a_shell_reads_each_text_as_one_unchanged_word() {
        // Try each ASCII character but NUL, and three others: alone, and inside a text that a shell would expand.
        let specials = (1..128).map(char::from).chain(['ü', '\u{85}', '\u{2028}']);
        let mut texts: Vec<_> = specials
            .flat_map(|c| [format!("{c}"), format!("a{c}1'$(echo b)\\")])
            .collect();
        texts.extend(["", "{a,b}", "k;echo KEY$(echo b)", "`echo b`"].map(str::to_owned));
        let words: Vec<_> = texts.iter().map(|text| word(text)).collect();
        let script = format!("printf '%s\\0' {}", words.join(" "));
        assert!(!script.contains(char::is_control), "{script}");
        let output = Command::new("bash").args(["-c", &script]).output().unwrap();
        let printed = String::from_utf8(output.stdout).unwrap();
        assert_eq!(printed.split_terminator('\0').collect::<Vec<_>>(), texts);
    }
}
