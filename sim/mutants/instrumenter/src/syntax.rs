//! What the syntax alone tells about a piece of code.

use syn::{
    Attribute, BinOp, Block, Expr, GenericArgument, Macro, Member, Meta, Pat, Path, PathArguments,
    ReturnType, Stmt, Token, Type, parse::ParseStream,
};

const LOG_MACROS: [&str; 7] = ["trace", "debug", "info", "warn", "error", "println", "eprintln"];
const METRICS: [&str; 3] = ["stats", "counters", "metrics"];
/// The calls that no mutant drops, because the code after them might not compile.
const NEEDED_CALLS: [&str; 4] = ["drop", "exit", "abort", "resume_unwind"];
/// Methods whose closure returns `bool`.
const PREDICATES: &str = "all any extract_if filter find is_err_and is_none_or is_ok_and \
    is_some_and partition partition_point position retain retain_mut rfind rposition skip_while \
    take_if take_while wait_for";

/// The last part of a path.
pub(crate) fn name(path: &Path) -> String {
    path.segments.last().map(|last| last.ident.to_string()).unwrap_or_default()
}

/// Whether an item exists only for tests or fuzzing.
pub(crate) fn is_for_tests(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| match &attribute.meta {
        Meta::List(list) if list.path.is_ident("cfg") => {
            let condition = list.tokens.to_string();
            let is_named = condition.contains("test") || condition.contains("fuzzing");
            is_named && !condition.starts_with("not")
        }
        meta => name(meta.path()) == "test",
    })
}

pub(crate) fn takes_predicate(method: &str) -> bool {
    PREDICATES.split_whitespace().any(|known| known == method)
}

/// Whether an expression is a comparison, or has `&&` or `||` at its top.
pub(crate) fn is_boolean(expr: &Expr) -> bool {
    use BinOp::{And, Eq, Ge, Gt, Le, Lt, Ne, Or};
    let Expr::Binary(binary) = expr else { return false };
    matches!(binary.op, And(_) | Or(_) | Eq(_) | Ne(_) | Lt(_) | Le(_) | Gt(_) | Ge(_))
}

/// Whether a condition binds names.
pub(crate) fn has_let(condition: &Expr) -> bool {
    match condition {
        Expr::Binary(binary) => has_let(&binary.left) || has_let(&binary.right),
        other => matches!(other, Expr::Let(_)),
    }
}

/// What an assignment assigns to.
pub(crate) fn assigned(expr: &Expr) -> Option<&Expr> {
    use BinOp::{AddAssign, BitAndAssign, BitOrAssign, BitXorAssign, MulAssign, SubAssign};
    match expr {
        Expr::Assign(assign) => Some(&assign.left),
        Expr::Binary(binary) => match binary.op {
            AddAssign(_) | SubAssign(_) | MulAssign(_) => Some(&binary.left),
            BitAndAssign(_) | BitOrAssign(_) | BitXorAssign(_) => Some(&binary.left),
            _ => None,
        },
        _ => None,
    }
}

/// Whether an expression is a call that can be left out.
pub(crate) fn is_optional_call(expr: &Expr) -> bool {
    match expr {
        Expr::Await(inner) => is_optional_call(&inner.base),
        Expr::Try(inner) => is_optional_call(&inner.expr),
        Expr::Call(call) => {
            !matches!(&*call.func, Expr::Path(f) if NEEDED_CALLS.contains(&&*name(&f.path)))
        }
        other => matches!(other, Expr::MethodCall(_)),
    }
}

/// Whether an expression accesses a variable or field in [`METRICS`], as `self.stats.writes` does.
fn is_metric(expr: &Expr) -> bool {
    match expr {
        Expr::Path(path) => METRICS.contains(&&*name(&path.path)),
        Expr::Field(field) => {
            matches!(&field.member, Member::Named(n) if METRICS.iter().any(|m| n == m))
                || is_metric(&field.base)
        }
        Expr::MethodCall(call) => is_metric(&call.receiver),
        Expr::Reference(reference) => is_metric(&reference.expr),
        _ => false,
    }
}

fn is_log(call: &Macro) -> bool {
    LOG_MACROS.contains(&&*name(&call.path))
}

/// Whether the name of a function without a result suggests that it only logs or updates metrics.
pub(crate) fn is_reporter(name: &str) -> bool {
    name == "count" || matches!(name.split('_').next(), Some("log" | "warn"))
}

/// Whether an expression only logs or counts, apart from its conditions.
pub(crate) fn only_reports(expr: &Expr) -> bool {
    match expr {
        Expr::Macro(call) => is_log(&call.mac),
        Expr::Block(inner) => block_only_reports(&inner.block),
        Expr::If(branch) => {
            block_only_reports(&branch.then_branch)
                && branch.else_branch.as_ref().is_none_or(|(_, other)| only_reports(other))
        }
        Expr::MethodCall(call) => {
            !call.args.is_empty() && is_reporter(&call.method.to_string())
                || is_metric(&call.receiver)
        }
        Expr::Call(call) => matches!(&*call.func, Expr::Path(f) if is_reporter(&name(&f.path))),
        other => assigned(other).is_some_and(is_metric),
    }
}

/// Whether a block only logs or updates metrics, apart from plain `let` statements.
pub(crate) fn block_only_reports(block: &Block) -> bool {
    let mut others = block.stmts.iter().filter(|s| !is_plain_let(s)).peekable();
    others.peek().is_some()
        && others.all(|statement| match statement {
            Stmt::Macro(call) => is_log(&call.mac),
            Stmt::Expr(expr, _) => only_reports(expr) && !logs_an_error(expr),
            _ => false,
        })
}

fn is_plain_let(statement: &Stmt) -> bool {
    let Stmt::Local(local) = statement else { return false };
    !matches!(local.pat, Pat::Wild(_))
        && local.init.as_ref().is_some_and(|init| init.diverge.is_none())
}

/// Whether an expression has the form `if let Err(e) = call() { warn!(..) }`.
pub(crate) fn logs_an_error(expr: &Expr) -> bool {
    let Expr::If(branch) = expr else { return false };
    let Expr::Let(binding) = &*branch.cond else { return false };
    matches!(&*binding.pat, Pat::TupleStruct(pattern) if name(&pattern.path) == "Err")
        && is_optional_call(&binding.expr)
        && only_reports(expr)
}

/// The values that a `return` mutant can return early from a function with this return type.
pub(crate) fn early_values(output: &ReturnType) -> &'static [&'static str] {
    let ReturnType::Type(_, output) = output else { return &["()"] };
    let Type::Path(output) = &**output else { return &[] };
    let is_of_unit = output.path.segments.last().is_some_and(|last| {
        let PathArguments::AngleBracketed(list) = &last.arguments else { return false };
        let Some(GenericArgument::Type(first)) = list.args.first() else { return false };
        matches!(first, Type::Tuple(tuple) if tuple.elems.is_empty())
    });
    match &*name(&output.path) {
        "bool" => &["true", "false"],
        "Option" => &["None"],
        "Result" if is_of_unit => &["Ok(())"],
        _ => &[],
    }
}

/// A branch of `select!`.
pub(crate) struct Branch {
    pub(crate) condition: Option<Expr>,
    pub(crate) handler: Expr,
}

/// Parses the content of `select!`.
pub(crate) fn select_branches(input: ParseStream<'_>) -> syn::Result<Vec<Branch>> {
    if input.peek2(Token![;]) {
        input.parse::<syn::Ident>()?;
        input.parse::<Token![;]>()?;
    }
    let mut branches = Vec::new();
    while !input.is_empty() {
        let mut condition = None;
        if input.parse::<Option<Token![else]>>()?.is_none() {
            Pat::parse_multi(input)?;
            input.parse::<Token![=]>()?;
            input.parse::<Expr>()?;
            if input.parse::<Option<Token![,]>>()?.is_some() {
                input.parse::<Token![if]>()?;
                condition = Some(input.parse()?);
            }
        }
        input.parse::<Token![=>]>()?;
        branches
            .push(Branch { condition, handler: Expr::parse_with_earlier_boundary_rule(input)? });
        input.parse::<Option<Token![,]>>()?;
    }
    Ok(branches)
}
