//! Files of the security folder over restarts, days and changes by other processes.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime};

use m2t_common::Timestamp;
use m2t_common::protocol::access::{AccessDenied, Grant, REMINDER_INTERVAL, Role, Token, TokenId};

use super::folder::SecurityFolder;
use super::identity::ServerIdentity;
use super::keyfile::KeyFile;
use super::{ServerCertificate, TokenStore, TokensInUse, now};

fn folder() -> (tempfile::TempDir, SecurityFolder) {
    let state = tempfile::tempdir().unwrap();
    let folder = SecurityFolder::open(state.path()).unwrap();
    (state, folder)
}

#[test]
fn a_root_outlives_its_coordinator_and_what_it_signs_changes_daily() {
    let (_state, folder) = folder();
    let identity = ServerIdentity::open(&folder, vec!["node-1".to_owned()]).unwrap();
    let again = ServerIdentity::open(&folder, vec!["10.0.0.1".to_owned()]).unwrap();
    assert_eq!(again.fingerprint(), identity.fingerprint());
    let today = SystemTime::now();
    let leaf = |at| identity.certified(at).unwrap().cert[0].clone();
    let first = leaf(today);
    assert_eq!(leaf(today + Duration::from_secs(23 * 3600)), first);
    assert_ne!(leaf(today + Duration::from_secs(25 * 3600)), first);
    assert!(!format!("{identity:?}").contains("PRIVATE"));
}

#[test]
fn a_root_key_without_its_certificate_is_replaced_unless_tokens_depend_on_it() {
    let (_state, folder) = folder();
    let open_without_certificate = || {
        fs::remove_file(folder.file("root.pem")).unwrap();
        ServerIdentity::open(&folder, Vec::new())
    };
    ServerIdentity::open(&folder, Vec::new()).unwrap();

    let repaired = open_without_certificate().unwrap();
    let again = ServerIdentity::open(&folder, Vec::new()).unwrap();
    assert_eq!(again.fingerprint(), repaired.fingerprint());

    TokenStore::open(folder.clone(), None).unwrap();
    let refused = open_without_certificate().unwrap_err().to_string();
    assert!(refused.contains("root.pem is missing; restore it"), "{refused}");
}

#[test]
fn half_an_identity_and_a_broken_one_are_refused_with_what_to_do() {
    let (_state, folder) = folder();
    ServerIdentity::open(&folder, Vec::new()).unwrap();
    fs::remove_file(folder.file("root.key")).unwrap();
    let refused = ServerIdentity::open(&folder, Vec::new()).unwrap_err().to_string();
    assert!(refused.contains("root.key is missing; restore it"), "{refused}");
    for file in ["root.key", "root.pem"] {
        fs::write(folder.file(file), "nothing").unwrap();
        fs::set_permissions(folder.file(file), fs::Permissions::from_mode(0o600)).unwrap();
    }
    let refused = ServerIdentity::open(&folder, Vec::new()).unwrap_err().to_string();
    assert!(refused.contains("root.pem is not a certificate"), "{refused}");
}

#[test]
fn keys_that_another_process_changes_are_heeded_and_broken_ones_are_not() {
    let (_state, folder) = folder();
    let running = KeyFile::open(&folder).unwrap();
    let other = KeyFile::open(&folder).unwrap();
    assert_eq!(running.current(), other.current());
    other.change(|keys| keys.revoke(TokenId(7))).unwrap();
    assert_eq!(running.current(), other.current());
    fs::remove_file(folder.file("keys.json")).unwrap();
    assert_eq!(running.current(), other.current(), "the previous keys stay valid");
    super::folder::write(&folder.file("keys.json"), "{\"keys\": 7}").unwrap();
    assert_eq!(running.current(), other.current());
    let refused = KeyFile::open(&folder).unwrap_err().to_string();
    assert!(refused.contains("keys.json is not a valid key file"), "{refused}");
}

#[test]
fn token_files_are_made_again_long_before_they_expire_and_what_expired_leaves_the_keyring() {
    let (state, folder) = folder();
    let identity = ServerIdentity::open(&folder, Vec::new()).unwrap();
    let keys = KeyFile::open(&folder).unwrap().current();
    let keyring = state.path().join("tokens");
    let tokens = TokenStore::open(folder.clone(), Some(keyring.clone())).unwrap();
    let renew = || tokens.renew(identity.fingerprint()).unwrap();
    let token = || fs::read_to_string(folder.token_file(Role::Worker)).unwrap();
    renew();
    let first = token();
    renew();
    assert_eq!(token(), first, "a token that is valid for weeks is not renewed");
    let read: Token = first.parse().unwrap();
    assert_eq!(keys.check_token(&read, now()), Ok(Role::Worker));

    let days = |n: u64| Duration::from_secs(n * 24 * 3600);
    let soon = tokens
        .make(Role::Worker, identity.fingerprint(), now().after(days(14)))
        .unwrap();
    super::folder::write(&folder.token_file(Role::Worker), &soon.expose()).unwrap();
    let over = tokens
        .make(Role::Worker, identity.fingerprint(), m2t_common::Timestamp(0))
        .unwrap();
    super::folder::write(&keyring.join("0.worker.token"), &over.expose()).unwrap();
    renew();
    assert!(token().parse::<Token>().unwrap().grant.renews(&soon.grant));
    let entries = fs::read_dir(&keyring).unwrap();
    let mut names: Vec<String> = entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .collect();
    names.sort();
    let short = identity.fingerprint().short();
    let expected = ["operator", "viewer", "worker"].map(|role| format!("{short}.{role}.token"));
    assert_eq!(names, expected);
    let mode = fs::metadata(keyring.join(&expected[0]))
        .unwrap()
        .permissions()
        .mode();
    assert_eq!(mode & 0o777, 0o600);
}

#[test]
fn one_refusal_covers_all_files_of_a_copied_folder() {
    let (state, folder) = folder();
    ServerIdentity::open(&folder, Vec::new()).unwrap();
    for file in ["root.key", "root.pem"] {
        fs::set_permissions(folder.file(file), fs::Permissions::from_mode(0o644)).unwrap();
    }
    fs::set_permissions(&folder.0, fs::Permissions::from_mode(0o755)).unwrap();

    let refused = SecurityFolder::open(state.path()).unwrap_err().to_string();
    let (_, advice) = refused.split_once("; run ").unwrap();
    let (command, _) = advice.split_once(", and").unwrap();
    assert!(
        std::process::Command::new("sh")
            .args(["-c", command])
            .status()
            .unwrap()
            .success()
    );

    let folder = SecurityFolder::open(state.path()).unwrap();
    ServerIdentity::open(&folder, Vec::new()).unwrap();
}

#[test]
fn a_token_counts_while_it_is_shown_even_after_its_expiry() {
    let role = Role::Worker;
    let grant = |id, expires| Grant::new(role, 1, TokenId(id), Timestamp(expires));
    let after = |n_reminders| Timestamp(0).after(REMINDER_INTERVAL * n_reminders);
    let tokens = TokensInUse::default();
    let expired = AccessDenied::Expired { role, id: TokenId(1) };
    tokens.note(grant(1, 2_000), Err(expired), after(0));
    tokens.note(grant(2, 1_000), Err(AccessDenied::Unknown), after(0));
    tokens.note(grant(3, 9_000), Ok(role), after(2));
    assert_eq!(tokens.expiries(after(2)), [(role, Timestamp(2_000))]);
    assert_eq!(tokens.expiries(after(3)), [(role, Timestamp(9_000))]);
    assert_eq!(tokens.expiries(after(5)), []);
}
