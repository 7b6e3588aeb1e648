//! Command line of access control: flags of a run, and `m2t-coordinator token`.

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use m2t_common::protocol::access::{Role, TokenId};
use m2t_common::usage;

use super::{SecurityFolder, TokenStore, now, random};

/// TLS certificates of the user's own
#[derive(Args, Clone, Debug, Default)]
pub struct TlsArgs {
    /// Certificate chain of your own (PEM), instead of the one that the coordinator creates
    #[arg(long = "tls-cert", value_name = "FILE", requires = "key")]
    pub cert: Option<PathBuf>,
    /// Key of that certificate (PEM, mode 600)
    #[arg(id = "key", long = "tls-key", value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
    /// Authority of your own (PEM); clients with a certificate that it signed may join without a token
    #[arg(id = "client_ca", long = "tls-client-ca", value_name = "FILE")]
    pub client_ca: Option<PathBuf>,
    /// DNS name whose certificate may also control the run; can be repeated
    #[arg(long = "operator", value_name = "NAME", requires = "client_ca")]
    pub operator: Vec<String>,
}

/// Manage the tokens of a coordinator, whether it runs or not; changes apply at once
#[derive(Clone, Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token and print it; keep it as secret as a password
    New {
        /// Role of the token: a worker joins, an operator controls the run, a viewer only watches
        #[arg(long)]
        role: Role,
        /// Days until the token expires
        #[arg(long, value_name = "N", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: u32,
        /// The coordinator's --credentials folder, or else its --state folder, by default OUTPUT/state
        #[arg(long, visible_alias = "credentials", value_name = "DIR")]
        state: PathBuf,
    },
    /// Revoke one token by its id, the fourth part of the token, which is not secret
    Revoke {
        /// Id of the token: 16 digits
        id: TokenId,
        /// The coordinator's --credentials folder, or else its --state folder
        #[arg(long, visible_alias = "credentials", value_name = "DIR")]
        state: PathBuf,
    },
    /// Revoke all tokens and create new ones in the state folder
    Rotate {
        /// Hours for which the old tokens stay valid, so that they can be replaced one by one
        #[arg(long, value_name = "N", default_value_t = 0)]
        grace_hours: u32,
        /// The coordinator's --credentials folder, or else its --state folder
        #[arg(long, visible_alias = "credentials", value_name = "DIR")]
        state: PathBuf,
    },
}

impl TokenCommand {
    /// Runs the command and writes its result to `out`.
    pub fn run(&self, out: &mut impl Write) -> anyhow::Result<()> {
        let (Self::New { state, .. } | Self::Revoke { state, .. } | Self::Rotate { state, .. }) = self;
        let moved = super::place_of_secrets(state);
        let state = if moved.exists() { &moved } else { state };
        let missing = usage!(
            "{} has no tokens in security/; pass the coordinator's state folder with --state, by default OUTPUT/state; the coordinator creates the tokens at its first start",
            state.display()
        );
        // A mistyped path must not become a new folder.
        anyhow::ensure!(state.join("security").is_dir(), missing);

        let folder = SecurityFolder::open(state)?;
        let any_token = Role::ALL.iter().find_map(|role| folder.token(*role).transpose());
        let fingerprint = any_token.ok_or(missing)??.fingerprint;
        let tokens = TokenStore::open(folder, None)?;

        match *self {
            Self::New { role, days, .. } => {
                let expires = now().after(Duration::from_hours(24) * days);
                writeln!(out, "{}", tokens.make(role, fingerprint, expires)?.expose())?;
            }
            Self::Revoke { id, .. } => {
                tokens.keys.change(|keys| keys.revoke(id))?;
                writeln!(out, "revoked {id}")?;
            }
            Self::Rotate { grace_hours, .. } => {
                let key = random()?;
                let end = now().after(Duration::from_hours(grace_hours.into()));
                tokens.keys.change(|keys| keys.rotate(key, end))?;
                tokens.renew(fingerprint)?;
                writeln!(out, "new tokens are in {}", tokens.folder.0.display())?;
            }
        }
        Ok(())
    }
}
