//! Parses the list of hosts. Connects to none of them.

use std::path::PathBuf;

use clap::Parser;
use m2t_common::{MachineName, UsageError, refuse, usage};
use m2t_worker::devices::Devices;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host {
    /// Destination for ssh: a host, `user@host`, or a name of `~/.ssh/config`.
    pub(super) target: String,
    /// Name of the machine in the run.
    pub(super) name: MachineName,
    /// `None` for the daemon's default.
    pub(super) devices: Option<Devices>,
    /// Data, if they differ from the coordinator's.
    pub(super) data: Vec<PathBuf>,
}

#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true)]
struct HostLine {
    target: String,
    devices: Option<Devices>,
    #[arg(long)]
    data: Vec<PathBuf>,
    #[arg(long)]
    name: Option<MachineName>,
}

impl Host {
    /// Returns the host without the user.
    pub(super) fn address(&self) -> &str {
        address_of(&self.target)
    }
}

/// Parses one host per line, with optional devices, `--data DIR` and `--name NAME`. `#` begins a comment.
pub(super) fn read(text: &str) -> Result<Vec<Host>, UsageError> {
    let mut hosts: Vec<Host> = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let (line, _comment) = line.split_once('#').unwrap_or((line, ""));
        if line.trim().is_empty() {
            continue;
        }
        let host = host(line).map_err(|problem| usage!("line {number}: {problem}"))?;
        if let Some(Host { name, .. }) = hosts.iter().find(|other| other.name == host.name) {
            refuse!(
                "line {number}: the machine name {name} is already in use; give one of the machines another with --name"
            );
        }
        hosts.push(host);
    }
    if hosts.is_empty() {
        refuse!("there is no host in it; write one per line, such as node-1 gpu:8 --data /fast/packed");
    }
    Ok(hosts)
}

fn host(line: &str) -> anyhow::Result<Host> {
    // clap's message begins with `error: ` and ends with a usage text that does not apply here.
    let first_line = |error: clap::Error| {
        let text = error.to_string();
        let first = text.lines().next().unwrap_or_default();
        usage!("{}", first.trim_start_matches("error: "))
    };
    let line = HostLine::try_parse_from(line.split_whitespace()).map_err(first_line)?;
    if line.target.starts_with('-') || address_of(&line.target).is_empty() {
        refuse!("{:?} is not a host name", line.target);
    }
    for data in &line.data {
        m2t_system::data_paths::refuse_malformed(data)?;
    }
    Ok(Host {
        name: line.name.map_or_else(|| address_of(&line.target).parse(), Ok)?,
        target: line.target,
        devices: line.devices,
        data: line.data,
    })
}

fn address_of(target: &str) -> &str {
    target.rsplit_once('@').map_or(target, |(_, host)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_a_host_with_its_devices_and_data() {
        let text = "# the fast ones\nnode-1 gpu:8\nme@10.0.0.2 cpu:2 --data /scratch/train  # its own\n\n  node-3 --name third\n";
        let hosts = read(text).unwrap();
        let seen: Vec<_> = hosts
            .iter()
            .map(|host| {
                let devices = host.devices.as_ref().map(ToString::to_string);
                (
                    host.target.as_str(),
                    host.address(),
                    host.name.as_str(),
                    devices,
                    host.data.first().cloned(),
                )
            })
            .collect();
        assert_eq!(
            seen,
            [
                (
                    "node-1",
                    "node-1",
                    "node-1",
                    Some("0,1,2,3,4,5,6,7".to_owned()),
                    None
                ),
                (
                    "me@10.0.0.2",
                    "10.0.0.2",
                    "10.0.0.2",
                    Some("cpu:2".to_owned()),
                    Some("/scratch/train".into())
                ),
                ("node-3", "node-3", "third", None, None),
            ]
        );
    }

    #[test]
    fn what_is_wrong_is_said_with_its_line() {
        for (text, expected) in [
            ("# none\n", "there is no host in it"),
            ("a\n\nb cpu:none", "line 3: invalid value 'cpu:none'"),
            ("a\nb@a", "line 2: the machine name a is already in use"),
            ("a cpu:1 cpu:2", "line 1: unexpected argument 'cpu:2'"),
            ("a --date /x", "line 1: unexpected argument '--date'"),
            ("me@", "line 1: \"me@\" is not a host name"),
            ("fd00::1", "line 1: machine name \"fd00::1\" is not"),
        ] {
            let said = read(text).unwrap_err().to_string();
            assert!(said.contains(expected), "{text:?}: {said}");
        }
    }
}
