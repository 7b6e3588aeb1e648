//! Describes an option that several commands share only once, at the end of their page.

use std::collections::BTreeMap;

/// Returns the page with the names of shared options in place of their descriptions.
pub(super) fn described_once(page: &str) -> String {
    let shared = shared_lines(page);
    if shared.is_empty() {
        return page.to_owned();
    }

    let mut lines = Vec::new();
    let mut names = Vec::new();

    for line in page.trim_end().lines().chain([""]) {
        match name_of(line) {
            Some(name) if shared.get(name) == Some(&line) => names.push(format!("`{name}`")),
            None if line.is_empty() && !names.is_empty() => {
                lines.push(format!(
                    "- [Shared options](#shared-options): {}\n",
                    names.join(", ")
                ));
                names.clear();
            }
            _ => lines.push(line.to_owned()),
        }
    }

    let descriptions = Vec::from_iter(shared.into_values()).join("\n");
    format!(
        "{}\n\n## Shared options\n\n{descriptions}",
        lines.join("\n").trim_end()
    )
}

/// Returns each shared option's line by its name. Where commands describe a name differently, the most frequent line counts.
fn shared_lines(page: &str) -> BTreeMap<&str, &str> {
    let mut counts = BTreeMap::new();
    for line in page.lines() {
        if let Some(name) = name_of(line) {
            *counts.entry((name, line)).or_insert(0) += 1;
        }
    }

    let mut frequent = Vec::from_iter(counts.into_iter().filter(|(_, n)| *n > 1));
    frequent.sort_by_key(|(_, n)| *n);
    frequent.into_iter().map(|(named, _)| named).collect()
}

fn name_of(line: &str) -> Option<&str> {
    let (usage, _) = line.strip_prefix("- `")?.split_once('`')?;
    usage.split(' ').find(|word| word.starts_with("--"))
}

#[test]
fn only_the_usual_description_of_an_option_moves_to_the_end() {
    let usual = "## `a`\n\n- `-k, --key <FILE>`: A key.\n- `<RUN>`: A run.\n\n";
    let other = "## `b`\n\n- `--key <NAME>`: Another key.\n";
    let moved = "## `a`\n\n- `<RUN>`: A run.\n- [Shared options](#shared-options): `--key`\n\n";

    assert_eq!(
        described_once(&(usual.repeat(3) + other)),
        moved.repeat(3) + other + "\n## Shared options\n\n- `-k, --key <FILE>`: A key."
    );
}
