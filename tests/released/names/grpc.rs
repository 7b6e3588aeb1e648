//! Services, messages and enums of the `.proto` files, with the types and numbers of their members.

use std::fs;

use super::Names;
use crate::root;

pub(super) fn list() -> Names {
    let mut names = Names::new();
    for file in fs::read_dir(root().join("proto/proto/m2t/v1")).unwrap() {
        let text = fs::read_to_string(file.unwrap().path()).unwrap();
        let code = text
            .lines()
            .flat_map(|line| line.split("//").next().unwrap().split_whitespace());
        let code = code.collect::<Vec<_>>().join(" ");
        // The package, and the blocks that are open.
        let mut scope: Vec<&str> = Vec::new();
        for piece in code.split_inclusive([';', '{', '}']) {
            let (statement, end) = piece.split_at(piece.len() - 1);
            let statement = statement.trim();
            match (statement.split_once(' '), end) {
                (Some(("package", name)), _) | (Some((_, name)), "{") => scope.push(name),
                (Some(("syntax" | "import" | "option" | "reserved", _)), _) => {}
                (_, "}") => scope.truncate(scope.len() - 1),
                _ => {
                    names.insert(format!("{}: {statement}", scope.join(".")));
                }
            }
        }
    }
    names
}
