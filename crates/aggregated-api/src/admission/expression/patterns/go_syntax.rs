//! Translates a regular expression from [Go's syntax](https://pkg.go.dev/regexp/syntax) into that of the crate `regex`.
//!
//! The two look alike, but differ in classes, braces, escapes and flags. So no part of a pattern is passed on as it is: all
//! of it is parsed by Go's rules, and written again in a form that has only one reading.
//!
//! For example, `(a|\d)+` becomes `(?:[\u{61}-\u{61}]|[0-9]){1,}`: each character is a class, and each repetition has counts.

use regex::Regex;

/// Go's limit for a count such as `{5}`, and for the product of nested counts.
const MAX_COUNT: u32 = 1000;
/// A class without characters.
const NOTHING: &str = r"\P{Any}";
const POSIX_CLASSES: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct",
    "space", "upper", "word", "xdigit",
];

/// Why Go refuses a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SyntaxError {
    #[error("its parentheses do not match")]
    Parentheses,
    #[error("a group has invalid flags or an invalid name")]
    Group,
    #[error("a class has no closing bracket")]
    Bracket,
    #[error("a class has an unknown name, or a range that ends before it begins")]
    Class,
    #[error("it has an invalid escape sequence")]
    Escape,
    #[error("a repetition follows another one, or has nothing to repeat")]
    Repetition,
    #[error("a count is above 1000, or its maximum is below its minimum")]
    Count,
}

type Result<T> = std::result::Result<T, SyntaxError>;

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    is_multi_line: bool,
    dot_matches_newline: bool,
    is_lazy: bool,
}

/// How often an operand is repeated, as in `*` or `{2,5}`.
#[derive(Clone, Copy)]
struct Repetition {
    min: u32,
    /// `None` if there is no upper limit.
    max: Option<u32>,
}

/// The part of the pattern that a repetition would apply to.
#[derive(Clone, Copy)]
struct Operand {
    /// Where it begins in the output.
    start: usize,
    /// The product of the nested counts in it, such as 6 for `(a{2}){3}`.
    copies: u32,
    is_repetition: bool,
}

/// A group whose closing parenthesis is still to come.
struct OpenGroup {
    /// Where it begins in the output.
    start: usize,
    /// The translator's `flags` and `max_copies` before the group. They are restored after it.
    outer_flags: Flags,
    outer_max_copies: u32,
}

/// Reads a pattern from left to right, and writes its translation.
struct Translator<'a> {
    /// The part of the pattern that has not been read yet.
    rest: &'a str,
    out: String,
    flags: Flags,
    groups: Vec<OpenGroup>,
    /// The last operand, as long as a repetition can still follow it.
    operand: Option<Operand>,
    /// The largest [`Operand::copies`] among the earlier operands of the innermost open group.
    max_copies: u32,
}

pub(super) fn translate(pattern: &str) -> Result<String> {
    let mut translator = Translator {
        rest: pattern,
        out: String::new(),
        flags: Flags::default(),
        groups: Vec::new(),
        operand: None,
        max_copies: 1,
    };
    let mut follows_repetition = false;
    while let Some(first) = translator.take_char() {
        if let Some(repetition) = translator.take_repetition(first) {
            if follows_repetition {
                return Err(SyntaxError::Repetition);
            }
            translator.repeat(repetition)?;
            follows_repetition = true;
        } else {
            translator.token(first)?;
            follows_repetition = false;
        }
    }
    if !translator.groups.is_empty() {
        return Err(SyntaxError::Parentheses);
    }
    Ok(translator.out)
}

impl<'a> Translator<'a> {
    fn take_char(&mut self) -> Option<char> {
        let next = self.rest.chars().next()?;
        self.rest = &self.rest[next.len_utf8()..];
        Some(next)
    }

    /// Skips `prefix` if the rest begins with it, and returns whether it did.
    fn skip(&mut self, prefix: &str) -> bool {
        let Some(rest) = self.rest.strip_prefix(prefix) else {
            return false;
        };
        self.rest = rest;
        true
    }

    /// Takes the text before `end`, and skips `end`.
    fn take_until(&mut self, end: &str) -> Option<&'a str> {
        let (taken, rest) = self.rest.split_once(end)?;
        self.rest = rest;
        Some(taken)
    }

    /// Translates anything but a repetition.
    fn token(&mut self, first: char) -> Result<()> {
        match first {
            '(' => self.open_group()?,
            ')' => self.close_group()?,
            '|' => {
                self.end_operand();
                self.out.push('|');
            },
            '^' if self.flags.is_multi_line => self.push("(?m:^)"),
            '$' if self.flags.is_multi_line => self.push("(?m:$)"),
            '^' => self.push(r"\A"),
            '$' => self.push(r"\z"),
            '.' if self.flags.dot_matches_newline => self.push("(?s:.)"),
            '.' => self.push("."),
            '[' => {
                let items = self.class()?;
                self.push_class(&items);
            },
            '\\' => self.escape()?,
            literal => self.push_literal(literal.into()),
        }
        Ok(())
    }

    /// Ends the last operand, so that no repetition can apply to it any more.
    fn end_operand(&mut self) {
        if let Some(operand) = self.operand.take() {
            self.max_copies = self.max_copies.max(operand.copies);
        }
    }

    /// Writes a new operand to the output.
    fn push(&mut self, operand: &str) {
        self.end_operand();
        self.operand = Some(Operand {
            start: self.out.len(),
            copies: 1,
            is_repetition: false,
        });
        self.out.push_str(operand);
    }

    fn push_class(&mut self, items: &str) {
        if self.flags.ignores_case {
            self.push(&format!("(?i:[{items}])"));
        } else {
            self.push(&format!("[{items}]"));
        }
    }

    fn push_literal(&mut self, code: u32) {
        self.push_class(&range(code, code));
    }

    /// Takes the repetition that begins with `first`, if it begins one.
    fn take_repetition(&mut self, first: char) -> Option<Repetition> {
        let (min, max) = match first {
            '*' => (0, None),
            '+' => (1, None),
            '?' => (0, Some(1)),
            '{' => return self.take_counts(),
            _ => return None,
        };
        Some(Repetition { min, max })
    }

    /// Takes what follows the opening brace of `{2}`, `{2,}` or `{2,5}`. If anything else follows, it takes nothing, because
    /// the brace is then a literal.
    fn take_counts(&mut self) -> Option<Repetition> {
        let after_counts = self
            .rest
            .trim_start_matches(|c: char| c.is_ascii_digit() || c == ',');
        let after_brace = after_counts.strip_prefix('}')?;
        let counts = &self.rest[..self.rest.len() - after_counts.len()];
        let (min, max) = match counts.split_once(',') {
            None => {
                let exact = parse_count(counts)?;
                (exact, Some(exact))
            },
            Some((lower, "")) => (parse_count(lower)?, None),
            Some((lower, upper)) => (parse_count(lower)?, Some(parse_count(upper)?)),
        };
        self.rest = after_brace;
        Some(Repetition { min, max })
    }

    /// Applies a repetition to the last operand.
    fn repeat(&mut self, repetition: Repetition) -> Result<()> {
        let Repetition { min, max } = repetition;
        let mut operand = self.operand.ok_or(SyntaxError::Repetition)?;
        operand.copies = match max {
            Some(0) => 1,
            Some(max) => operand.copies.saturating_mul(max),
            None => operand.copies.saturating_mul(min.max(1)),
        };
        if operand.copies > MAX_COUNT || max.is_some_and(|max| max < min) {
            return Err(SyntaxError::Count);
        }
        // Only flags or an empty quotation can stand between two repetitions, as in `a*(?i)+`.
        if operand.is_repetition {
            self.out.insert_str(operand.start, "(?:");
            self.out.push(')');
        }
        operand.is_repetition = true;
        self.operand = Some(operand);
        let max_text = max.map(|max| max.to_string()).unwrap_or_default();
        let counts = format!("{{{min},{max_text}}}");
        self.out.push_str(&counts);
        // A question mark makes the repetition lazy, and the flag `U` reverses that.
        let has_question_mark = self.skip("?");
        if has_question_mark != self.flags.is_lazy {
            self.out.push('?');
        }
        Ok(())
    }

    /// Translates what follows an opening parenthesis. No function of CEL returns a submatch, so no group captures.
    fn open_group(&mut self) -> Result<()> {
        let outer_flags = self.flags;
        if self.skip("?P<") || self.skip("?<") {
            self.skip_group_name()?;
        } else if self.skip("?") {
            self.take_flags()?;
            // Flags without a group last until the end of the group around them.
            if self.skip(")") {
                return Ok(());
            }
            if !self.skip(":") {
                return Err(SyntaxError::Group);
            }
        }
        self.end_operand();
        self.groups.push(OpenGroup {
            start: self.out.len(),
            outer_flags,
            outer_max_copies: self.max_copies,
        });
        self.max_copies = 1;
        self.out.push_str("(?:");
        Ok(())
    }

    /// Skips the name of a group and the `>` after it.
    fn skip_group_name(&mut self) -> Result<()> {
        let name = self.take_until(">").unwrap_or_default();
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
            return Err(SyntaxError::Group);
        }
        Ok(())
    }

    /// Takes the flags of a group and applies them. In `(?i-s)`, those before the minus are switched on, and those after it off.
    fn take_flags(&mut self) -> Result<()> {
        self.set_flags_to(true);
        if self.skip("-") {
            let has_flags = self.set_flags_to(false);
            if !has_flags {
                return Err(SyntaxError::Group);
            }
        }
        Ok(())
    }

    /// Sets the flags at the start of the rest to `value`. Returns whether there were any.
    fn set_flags_to(&mut self, value: bool) -> bool {
        let before = self.rest.len();
        loop {
            let flag = match self.rest.as_bytes().first() {
                Some(b'i') => &mut self.flags.ignores_case,
                Some(b'm') => &mut self.flags.is_multi_line,
                Some(b's') => &mut self.flags.dot_matches_newline,
                Some(b'U') => &mut self.flags.is_lazy,
                _ => return self.rest.len() < before,
            };
            *flag = value;
            self.take_char();
        }
    }

    fn close_group(&mut self) -> Result<()> {
        let group = self.groups.pop().ok_or(SyntaxError::Parentheses)?;
        self.end_operand();
        self.out.push(')');
        self.flags = group.outer_flags;
        self.operand = Some(Operand {
            start: group.start,
            copies: self.max_copies,
            is_repetition: false,
        });
        self.max_copies = group.outer_max_copies;
        Ok(())
    }

    /// Translates what follows a backslash outside a class.
    fn escape(&mut self) -> Result<()> {
        // In Go, words consist of ASCII characters only.
        let assertions = [
            ("A", r"\A"),
            ("z", r"\z"),
            ("b", r"(?-u:\b)"),
            ("B", r"(?-u:\B)"),
        ];
        for (letter, assertion) in assertions {
            if self.skip(letter) {
                self.push(assertion);
                return Ok(());
            }
        }
        if self.skip("Q") {
            // The quotation lasts until `\E`, or else until the end of the pattern.
            let quoted = self
                .take_until(r"\E")
                .unwrap_or_else(|| std::mem::take(&mut self.rest));
            for literal in quoted.chars() {
                self.push_literal(literal.into());
            }
        } else if let Some(class) = self.escaped_class()? {
            self.push_class(&class);
        } else {
            let code = self.escaped_character().ok_or(SyntaxError::Escape)?;
            self.push_literal(code);
        }
        Ok(())
    }

    /// Translates what follows a backslash, if it is a class such as `\d` or `\pL`.
    fn escaped_class(&mut self) -> Result<Option<String>> {
        let Some(letter) = self.rest.chars().next().filter(|c| "dDsSwWpP".contains(*c)) else {
            return Ok(None);
        };
        self.take_char();
        let mut is_negated = letter.is_ascii_uppercase();
        let items = match letter.to_ascii_lowercase() {
            'd' => "0-9".to_owned(),
            's' => r"\t\n\f\r ".to_owned(),
            'w' => "0-9A-Za-z_".to_owned(),
            // The letter is `p`. A Unicode class follows, as in `\pL`, `\p{Greek}` or `\p{^Greek}`.
            _ => {
                let class = if self.skip("{") {
                    if self.skip("^") {
                        is_negated = !is_negated;
                    }
                    self.take_until("}").and_then(unicode_class)
                } else {
                    let name = self.take_char().map(String::from).unwrap_or_default();
                    unicode_class(&name)
                };
                class.ok_or(SyntaxError::Class)?
            },
        };
        Ok(Some(if is_negated {
            format!("[^{items}]")
        } else {
            items
        }))
    }

    /// The code point of the escape that follows a backslash, or `None` if it is invalid.
    fn escaped_character(&mut self) -> Option<u32> {
        let is_octal = |digit: &u8| (b'0'..=b'7').contains(digit);
        let octal_digits = self.rest.bytes().take(3).take_while(is_octal).count();
        // A single digit other than 0 would be a backreference, which Go does not have.
        if octal_digits > 1 || self.rest.starts_with('0') {
            let (digits, rest) = self.rest.split_at(octal_digits);
            self.rest = rest;
            return u32::from_str_radix(digits, 8).ok();
        }
        let character = match self.take_char()? {
            'x' => return self.hexadecimal(),
            'a' => '\x07',
            'f' => '\x0c',
            'n' => '\n',
            'r' => '\r',
            't' => '\t',
            'v' => '\x0b',
            other if other.is_ascii() && !other.is_ascii_alphanumeric() => other,
            _ => return None,
        };
        Some(character.into())
    }

    /// Reads what follows `\x`: two digits, or any number of them in braces.
    fn hexadecimal(&mut self) -> Option<u32> {
        let digits = if self.skip("{") {
            self.take_until("}")?
        } else {
            let (digits, rest) = self.rest.split_at_checked(2)?;
            self.rest = rest;
            digits
        };
        let code = u32::from_str_radix(digits, 16).ok()?;
        // Rust accepts a plus sign before the digits, and Go does not.
        if digits.starts_with('+') || code > u32::from(char::MAX) {
            return None;
        }
        Some(code)
    }

    /// Translates what follows an opening bracket, and returns it without the brackets. Go has no nested classes and no
    /// operators such as `&&` or `--`.
    fn class(&mut self) -> Result<String> {
        let mut items = String::new();
        if self.skip("^") {
            items.push('^');
        }
        // The first item is read in any case, so a closing bracket in that place is a literal.
        loop {
            items.push_str(&self.class_item()?);
            if self.skip("]") {
                return Ok(items);
            }
        }
    }

    /// Translates one item of a class: a POSIX class, an escaped class, a range or a character. It tries them in this order, and
    /// goes back to `item_start` after each try.
    fn class_item(&mut self) -> Result<String> {
        let item_start = self.rest;
        if self.skip("[:")
            && let Some(name) = self.take_until(":]")
        {
            let without_negation = name.strip_prefix('^').unwrap_or(name);
            if !POSIX_CLASSES.contains(&without_negation) {
                return Err(SyntaxError::Class);
            }
            return Ok(format!("[:{name}:]"));
        }
        self.rest = item_start;
        if self.skip(r"\")
            && let Some(class) = self.escaped_class()?
        {
            return Ok(class);
        }
        self.rest = item_start;
        self.class_range()
    }

    /// Translates a range such as `a-z`, or a single character. A minus before the closing bracket begins no range.
    fn class_range(&mut self) -> Result<String> {
        let first = self.class_character()?;
        let is_range = !self.rest.starts_with("-]") && self.skip("-");
        let last = if is_range {
            self.class_character()?
        } else {
            first
        };
        if last < first {
            return Err(SyntaxError::Class);
        }
        Ok(range(first, last))
    }

    fn class_character(&mut self) -> Result<u32> {
        match self.take_char().ok_or(SyntaxError::Bracket)? {
            '\\' => self.escaped_character().ok_or(SyntaxError::Escape),
            literal => Ok(literal.into()),
        }
    }
}

/// Parses one count in braces. Returns `None` if Go does not take it for a number. One that overflows becomes `u32::MAX`.
fn parse_count(digits: &str) -> Option<u32> {
    let has_leading_zero = digits.starts_with('0') && digits != "0";
    if digits.is_empty() || has_leading_zero || digits.contains(',') {
        return None;
    }
    Some(digits.parse().unwrap_or(u32::MAX))
}

/// Writes a range of code points as an item of a class. Go lets it begin or end with a surrogate. No text contains
/// surrogates, so such an end is moved inward to the nearest valid character.
fn range(first: u32, last: u32) -> String {
    let first = char::from_u32(first).unwrap_or('\u{e000}');
    let last = char::from_u32(last).unwrap_or('\u{d7ff}');
    if last < first {
        return NOTHING.to_owned();
    }
    format!("{}-{}", first.escape_unicode(), last.escape_unicode())
}

/// The general category or script of this name, as an item of a class. Go knows no other Unicode properties.
fn unicode_class(name: &str) -> Option<String> {
    let name = name.replace([' ', '-', '_'], "").to_ascii_lowercase();
    if matches!(name.as_str(), "cs" | "surrogate") {
        return Some(NOTHING.to_owned());
    }
    if !name.chars().all(|c| c.is_ascii_alphabetic()) {
        return None;
    }
    let candidates = ["gc", "sc"].map(|property| format!(r"\p{{{property}={name}}}"));
    // With the count 0, the name is looked up, but the class is not compiled.
    let exists = |class: &String| Regex::new(&format!("{class}{{0}}")).is_ok();
    candidates.into_iter().find(exists)
}
