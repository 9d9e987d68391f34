//! Parses a CEL expression of an admission policy or webhook, and refuses it if it has anything that cannot be evaluated.

use kube_cel::cel::IdedExpr;
use kube_cel::cel::common::ast::{CallExpr, EntryExpr, Expr, LiteralValue};
use kube_cel::cel::parser::Parser;

use super::evaluate::{GLOBALS, MAX_DEPTH};
use super::patterns::ConstantPatterns;
use super::value::type_named;
use super::{functions, macros, source};

/// The size of the parser's stack. The parser is recursive, and has large frames. Only the pages that it touches take
/// memory.
const PARSER_STACK_BYTES: usize = 256 << 20;
const MAX_BRACKET_DEPTH: u16 = 48;

/// The syntax tree of an expression, and the compiled regular expressions that it has as literals.
pub(super) struct Program {
    pub(super) tree: IdedExpr,
    pub(super) patterns: ConstantPatterns,
}

/// Parses and checks an expression. This runs in a thread of its own, which has a stack large enough for the parser.
pub(super) fn compile(source: &str) -> Result<Program, String> {
    let source = source::normalize(source)?;
    let parse = move || {
        let parser = Parser::new()
            .enable_optional_syntax(true)
            .max_recursion_depth(MAX_BRACKET_DEPTH);
        let tree = parser.parse(&source).map_err(|errors| {
            let first = errors.errors.into_iter().next();
            first.map(|error| error.msg).unwrap_or_default()
        })?;
        let mut patterns = ConstantPatterns::default();
        check(&tree, &mut Vec::new(), &mut patterns, 0)?;
        Ok(Program { tree, patterns })
    };
    let thread = std::thread::Builder::new()
        .stack_size(PARSER_STACK_BYTES)
        .spawn(parse)
        .map_err(|error| error.to_string())?;
    thread
        .join()
        .unwrap_or_else(|_| Err("the CEL library cannot parse it".to_owned()))
}

/// Checks that a node and all below it can be evaluated, and compiles their literal patterns. `locals` has the variables
/// that the macros around the node define, such as `x` in `list.all(x, x > 0)`.
fn check<'a>(
    node: &'a IdedExpr,
    locals: &mut Vec<&'a str>,
    patterns: &mut ConstantPatterns,
    depth: usize,
) -> Result<(), String> {
    if depth >= MAX_DEPTH {
        return Err(format!("it has more than {MAX_DEPTH} levels"));
    }
    let outer_locals = locals.len();
    let children: Vec<&IdedExpr> = match &node.expr {
        Expr::Literal(_) => Vec::new(),
        Expr::Ident(name) => {
            let name = name.as_str();
            if !(locals.contains(&name) || GLOBALS.contains(&name) || type_named(name).is_some()) {
                return Err(format!("the name {name} is not supported"));
            }
            Vec::new()
        },
        Expr::Select(select) => vec![&select.operand],
        Expr::List(list) => list.elements.iter().collect(),
        Expr::Map(map) => {
            let entries = map.entries.iter().filter_map(|entry| match &entry.expr {
                EntryExpr::MapEntry(entry) => Some([&entry.key, &entry.value]),
                EntryExpr::StructField(_) => None,
            });
            entries.flatten().collect()
        },
        Expr::Comprehension(each) => {
            check(&each.iter_range, locals, patterns, depth + 1)?;
            locals.extend([&*each.iter_var, &*each.accu_var]);
            vec![&each.loop_cond, &each.loop_step, &each.result]
        },
        Expr::Call(call) => match macros::Macro::of(call) {
            Some(found) => {
                check(found.target, locals, patterns, depth + 1)?;
                locals.extend([found.key_variable, found.value_variable]);
                found.filter.into_iter().chain([found.body]).collect()
            },
            None => operands(call, patterns)?,
        },
        Expr::Struct(_) | Expr::Unspecified => return Err("messages are not supported".to_owned()),
    };
    for child in children {
        check(child, locals, patterns, depth + 1)?;
    }
    locals.truncate(outer_locals);
    Ok(())
}

/// Checks a call, compiles its pattern if that is a literal, and returns its operands.
fn operands<'a>(
    call: &'a CallExpr,
    patterns: &mut ConstantPatterns,
) -> Result<Vec<&'a IdedExpr>, String> {
    let (name, operands) = functions::resolve(call);
    if let ("matches" | "find" | "findAll", [_, pattern, ..]) = (&*name, &*operands)
        && let Expr::Literal(LiteralValue::String(pattern)) = &pattern.expr
    {
        patterns.add(pattern)?;
    }
    let is_operator = !name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '.');
    match functions::arity(&name) {
        Some(arity) if arity.contains(&operands.len()) => Ok(operands),
        Some(_) => Err(format!("{name} is not supported with these arguments")),
        None if is_operator => Ok(operands),
        None => Err(format!("the function {name} is not supported")),
    }
}
