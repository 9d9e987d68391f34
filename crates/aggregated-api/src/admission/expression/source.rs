//! Rewrites the text of a CEL expression so that the parser of the crate `cel` reads it correctly.
//!
//! That parser takes `!!x` for `!x` and `--x` for `-x`, keeps the backslash of `'\"'`, and loses quotes in raw and
//! triple-quoted strings.

/// The most operators and brackets in an expression. The parser's stack grows with their number.
const MAX_OPERATORS: usize = 4096;

/// Returns an expression with the same meaning, but without comments and double negations, and with all strings in one
/// simple form.
pub(super) fn normalize(source: &str) -> Result<String, String> {
    let mut out = String::with_capacity(source.len());
    let mut rest = source;
    let mut operators = 0;
    while let Some(next) = rest.chars().next() {
        if rest.starts_with("//") {
            rest = rest.trim_start_matches(|c| c != '\n');
            continue;
        }
        if matches!(next, '"' | '\'') {
            rest = copy_string(rest, &mut out)?;
            continue;
        }
        rest = &rest[next.len_utf8()..];
        // Two negations in a row cancel each other, but `a - -b` is a subtraction.
        if matches!(next, '!' | '-')
            && let Some(before) = out.trim_end().strip_suffix(next)
            && !ends_with_operand(before)
        {
            out.truncate(before.len());
            continue;
        }
        let is_operator = next.is_ascii_punctuation() && !matches!(next, ',' | '_');
        if is_operator {
            operators += 1;
        }
        out.push(next);
    }
    if operators > MAX_OPERATORS {
        return Err(format!("it has more than {MAX_OPERATORS} operators"));
    }
    Ok(out)
}

/// Whether a `-` after this text subtracts.
fn ends_with_operand(text: &str) -> bool {
    let is_end = |c: char| c.is_alphanumeric() || "_)]}\"".contains(c);
    text.trim_end().ends_with(is_end)
}

/// Writes the string literal at the start of `text` to `out`, in double quotes, and returns the text after it. A prefix
/// such as `r` for raw or `b` for bytes has already been copied to `out`, and is taken back from there.
fn copy_string<'a>(text: &'a str, out: &mut String) -> Result<&'a str, String> {
    let is_triple = text.starts_with("'''") || text.starts_with("\"\"\"");
    let (quote, mut rest) = text.split_at(if is_triple { 3 } else { 1 });
    let prefix = out.split_off(out.trim_end_matches(['r', 'R', 'b', 'B']).len());
    let is_raw = prefix.contains(['r', 'R']);
    let is_bytes = prefix.contains(['b', 'B']);
    out.push_str(if is_bytes { "b\"" } else { "\"" });
    loop {
        if let Some(after) = rest.strip_prefix(quote) {
            out.push('"');
            return Ok(after);
        }
        let mut chars = rest.chars();
        let mut next = || chars.next().ok_or("a string has no end");
        match next()? {
            '\\' if !is_raw => match next()? {
                quote @ ('"' | '\'') => push_escaped(out, quote, is_bytes),
                other => out.extend(['\\', other]),
            },
            c if c.is_ascii_alphanumeric() => out.push(c),
            c => push_escaped(out, c, is_bytes),
        }
        rest = chars.as_str();
    }
}

/// Writes a character as an escape sequence.
fn push_escaped(out: &mut String, c: char, is_bytes: bool) {
    if is_bytes || c.is_ascii() {
        out.extend(c.to_string().bytes().map(|byte| format!("\\x{byte:02x}")));
    } else {
        out.extend([format!("\\U{:08x}", u32::from(c))]);
    }
}
