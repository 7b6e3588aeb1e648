//! Why a client is refused.

use super::grant::{Permission, Role, TokenId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessDenied {
    #[error(
        "a token is needed to {0}; name its file with --token-file, or ask whoever runs the coordinator for one"
    )]
    MissingCredential(Permission),
    #[error(
        "the authorization header holds neither a valid proof nor a valid token; use the token exactly as the coordinator wrote it"
    )]
    Malformed,
    #[error(
        "the token is not one of this coordinator's, or its proof belongs to another connection; ask for a new one"
    )]
    Unknown,
    #[error("the {role} token {id} has expired; create another one with m2t-coordinator token new")]
    Expired { role: Role, id: TokenId },
    #[error("the {role} token {id} was revoked; ask for a new one")]
    Revoked { role: Role, id: TokenId },
    #[error("{}'s token does not let you {right}", .role.with_article())]
    NotAllowed { role: Role, right: Permission },
    #[error(
        "{}'s token must not be sent whole; m2t sends a proof instead, and other programs need a viewer's token",
        .0.with_article()
    )]
    BearerNotAllowed(Role),
    #[error(
        "it serves another run now than that of this output folder; name that run's folder, or start this one again"
    )]
    OtherRun,
}

impl Role {
    /// Returns this role, unless it lacks `right`.
    pub fn require(self, right: Permission) -> Result<Self, AccessDenied> {
        let denied = AccessDenied::NotAllowed { role: self, right };
        if self.may(right) { Ok(self) } else { Err(denied) }
    }
}
