//! Commands, flags, the values that flags take, and environment variables, as the programs' help shows them.

use super::Names;
use crate::folder::Folder;

const PROGRAMS: [&str; 4] = ["m2t", "m2t-coordinator", "m2t-worker", "m2t-trainer"];

/// Names that no help shows.
const HIDDEN: [&str; 13] = [
    "flag m2t train --exp_file",
    "flag m2t train --batch_size",
    "flag m2t train --experiment_name",
    "flag m2t train --learning-rate",
    "flag m2t train -expn",
    "flag m2t eval --exp_file",
    "flag m2t eval --batch_size",
    "flag m2t eval --experiment_name",
    "flag m2t eval -expn",
    "flag m2t knn --checkpoint",
    "flag m2t knn --train",
    "flag m2t probe --checkpoint",
    "flag m2t probe --train",
];

pub(crate) fn list(folder: &Folder) -> Names {
    let lines = testbed::computed_once("commands", || Vec::from_iter(ask_programs(folder)).join("\n"));
    lines.lines().map(str::to_owned).collect()
}

fn ask_programs(folder: &Folder) -> Names {
    let mut names = Names::new();
    for program in PROGRAMS {
        add_command(folder, program, &mut names);
    }
    let hidden = HIDDEN.into_iter().filter(|name| is_accepted(folder, name));
    names.extend(hidden.map(str::to_owned));
    names
}

/// Tries a command or a flag that the help does not show.
pub(super) fn is_accepted(folder: &Folder, name: &str) -> bool {
    let ask = |line: &str| folder.command(&format!("{line} --help")).output().unwrap();
    match name.split_once(' ') {
        Some(("flag", line)) => {
            let answer = ask(line);
            answer.status.success() || String::from_utf8_lossy(&answer.stderr).contains("a value is required")
        }
        Some(("command", line)) => {
            let answer = ask(line);
            // The command above may take the word for an argument, and answer with its own help.
            let above = line.rsplit_once(' ').map(|(above, _)| ask(above).stdout);
            answer.status.success() && above != Some(answer.stdout)
        }
        _ => false,
    }
}

fn add_command(folder: &Folder, command: &str, names: &mut Names) {
    names.insert(format!("command {command}"));
    let output = folder.command(&format!("{command} --help")).output().unwrap();
    let help = String::from_utf8(output.stdout).unwrap();
    let mut section = "";
    // Each option, with the lines that describe it.
    let mut options: Vec<String> = Vec::new();
    for line in help.lines().filter(|line| !line.is_empty()) {
        let text = line.trim_start();
        match line.len() - text.len() {
            0 => section = line,
            2 if section == "Commands:" && !text.starts_with("help ") => {
                let below = text.split(' ').next().unwrap();
                add_command(folder, &format!("{command} {below}"), names);
            }
            _ if !matches!(section, "Options:" | "Access:") && !section.ends_with(" options:") => {}
            2 | 6 if text.starts_with('-') => options.push(format!("{text}\n")),
            _ => *options.last_mut().unwrap() += &format!("{text}\n"),
        }
    }
    for option in options {
        add_option(command, &option, names);
    }
}

fn add_option(command: &str, option: &str, names: &mut Names) {
    let words = option.split([' ', ',', '\n']).filter(|word| !word.is_empty());
    let flags: Vec<&str> = words.take_while(|word| word.starts_with('-')).collect();
    let long = flags.last().unwrap();
    let text = option.replace('\n', " ");
    let listed = |title: &str| {
        let after = text
            .split_once(title)
            .and_then(|(_, after)| after.split_once(']'));
        after.into_iter().flat_map(|(list, _)| list.split(", "))
    };
    let aliases: Vec<&str> = listed("[aliases: ").chain(listed("[alias: ")).collect();
    for flag in flags.iter().chain(&aliases) {
        names.insert(format!("flag {command} {flag}"));
    }
    let explained = option
        .lines()
        .filter_map(|line| line.strip_prefix("- ")?.split(':').next());
    for value in explained.chain(listed("[possible values: ")) {
        let spellings = aliases.iter().chain([long]);
        names.extend(spellings.map(|flag| format!("value {command} {flag} {value}")));
    }
    for variable in listed("[env: ") {
        names.insert(format!(
            "variable {command} {}",
            variable.split('=').next().unwrap()
        ));
    }
}
