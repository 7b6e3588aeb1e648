//! One `let` binds one thing, unless it takes a value apart.

use syn::visit::{self, Visit};
use syn::{Expr, Local, Pat, Signature};

use crate::sources::{assert_none, relative, sources};

/// Finds the functions that have a `let (a, b) = (x, y);`. With an `else`, that is a match on two values.
#[derive(Default)]
struct PairedLets {
    function: String,
    found: Vec<String>,
}

impl<'a> Visit<'a> for PairedLets {
    fn visit_signature(&mut self, signature: &'a Signature) {
        self.function = signature.ident.to_string();
    }

    fn visit_local(&mut self, local: &'a Local) {
        let pattern = match &local.pat {
            Pat::Type(typed) => &typed.pat,
            pattern => pattern,
        };
        if let Some(init) = &local.init
            && init.diverge.is_none()
            && matches!((pattern, &*init.expr), (Pat::Tuple(_), Expr::Tuple(_)))
        {
            self.found.push(self.function.clone());
        }
        visit::visit_local(self, local);
    }
}

fn paired_lets(code: &str) -> Vec<String> {
    let mut finder = PairedLets::default();
    finder.visit_file(&syn::parse_file(code).unwrap());
    finder.found
}

#[test]
fn no_let_of_the_production_code_binds_a_tuple_that_it_makes_itself() {
    let mut faults = Vec::new();
    for path in sources() {
        let name = relative(&path);
        if name
            .split('/')
            .any(|part| ["tests", "tests.rs", "benches", "examples"].contains(&part))
        {
            continue;
        }
        for function in paired_lets(&std::fs::read_to_string(&path).unwrap()) {
            faults.push(format!(
                "{name}: `{function}` has a `let (a, b) = (x, y)`; give each name a `let` of its own"
            ));
        }
    }
    assert_none(&faults);
}

#[test]
fn a_let_may_take_a_value_apart_or_match_two() {
    assert_eq!(
        paired_lets("fn f() { let (a, b) = (1, 2); let (c, d): (C, D) = (g(), h()); }"),
        ["f", "f"]
    );
    assert!(
        paired_lets("fn f() { let (a, b) = g(); let (Some(c), Some(d)) = (a, b) else { return }; }")
            .is_empty()
    );
}
