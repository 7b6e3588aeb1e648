//! Settings from variables and profiles. Nothing here makes a request.

use super::*;

const KEYS: [(&str, &str); 2] = [
    ("AWS_ACCESS_KEY_ID", "hush-id"),
    ("AWS_SECRET_ACCESS_KEY", "hush-secret"),
];

fn access(variables: &[(&str, &str)]) -> Result<Access, BucketError> {
    Access::from_variables(|name| {
        let found = variables.iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| (*value).to_owned())
    })
}

fn keys(access: &Access) -> [String; 2] {
    let Credentials::Keys(keys) = &access.credentials else {
        panic!("there are no keys");
    };
    let current = keys.current().unwrap();
    assert_eq!(current.token, None);
    [current.key_id.clone(), current.secret_key.clone()]
}

#[test]
fn refuses_without_keys_unless_the_user_chooses_otherwise() {
    let refusal = access(&[]).unwrap_err().to_string();
    assert!(refusal.contains("AWS_ACCESS_KEY_ID") && refusal.contains("M2T_S3_CREDENTIALS=instance"));
    let unsigned = access(&[(CHOICE, "none")]).unwrap();
    assert!(matches!(unsigned.credentials, Credentials::None));
}

#[test]
fn wrong_settings_are_refused_without_being_repeated() {
    for (wrong, advice) in [
        (("AWS_ENDPOINT_URL", "https://me:hush@store"), "AWS_ENDPOINT_URL"),
        (("AWS_ENDPOINT_URL", "hush:9000"), "AWS_ENDPOINT_URL"),
        (("AWS_ENDPOINT_URL", "http://hush:99999"), "AWS_ENDPOINT_URL"),
        (("AWS_REGION", "hush/1"), "AWS_REGION"),
        (("AWS_SESSION_TOKEN", "hush\nhush"), "AWS_SESSION_TOKEN"),
        (("AWS_SECRET_ACCESS_KEY", ""), "set both"),
        ((CHOICE, "hush"), CHOICE),
    ] {
        let refusal = access(&[wrong, KEYS[0], KEYS[1]]).unwrap_err().to_string();
        assert!(refusal.contains(advice) && !refusal.contains("hush"), "{refusal}");
    }
    assert!(!format!("{:?}", access(&KEYS).unwrap()).contains("hush"));
}

#[test]
fn the_endpoint_of_a_section_of_services_comes_before_the_profiles_own() {
    let config = tempfile::NamedTempFile::new().unwrap();
    let text = "[services local]\n  s3 =\n    endpoint_url = http://s3\n  sts =\n# a = b\n    endpoint_url = http://sts\n\
                [services other]\nsts =\n  endpoint_url = http://sts\n\
                [profile lab]\nservices = local\nendpoint_url = http://all\n\
                [profile rest]\nservices = other\nendpoint_url = http://all\n\
                [profile broken]\nservices = none\n";
    std::fs::write(&config, text).unwrap();
    let config = ("AWS_CONFIG_FILE", config.path().to_str().unwrap());
    let of = |profile| access(&[config, ("AWS_PROFILE", profile), KEYS[0], KEYS[1]]);
    assert_eq!(of("lab").unwrap().endpoint(), Some("http://s3"));
    assert_eq!(of("rest").unwrap().endpoint(), Some("http://all"));
    assert!(of("broken").unwrap_err().to_string().contains("[services none]"));
}

#[test]
fn variables_override_the_profile() {
    let home = tempfile::tempdir().unwrap();
    let folder = home.path().join(".aws");
    std::fs::create_dir(&folder).unwrap();
    let config = "[default]\nregion = a\n[profile lab]\nregion=b\ns3 =\n  endpoint_url = http://s3/\nsts =\n  \
                  endpoint_url = http://sts\n";
    std::fs::write(folder.join("config"), config).unwrap();
    let written = "[lab]\n# aws_session_token = old\naws_access_key_id = id\naws_secret_access_key = a=b\n";
    std::fs::write(folder.join("credentials"), written).unwrap();
    let home = ("HOME", home.path().to_str().unwrap());

    let lab = access(&[home, ("AWS_PROFILE", "lab")]).unwrap();
    assert_eq!((lab.endpoint(), lab.region.as_str()), (Some("http://s3"), "b"));
    assert_eq!(keys(&lab), ["id", "a=b"]);
    let own = access(&[
        home,
        ("AWS_PROFILE", "lab"),
        ("AWS_REGION", "c"),
        KEYS[0],
        KEYS[1],
    ])
    .unwrap();
    assert_eq!((own.region.as_str(), keys(&own)[0].as_str()), ("c", "hush-id"));
    assert!(access(&[home]).unwrap_err().to_string().contains("no keys"));
    let unknown = access(&[home, ("AWS_PROFILE", "other")]).unwrap_err();
    assert!(unknown.to_string().contains("\"other\""));
}

#[test]
fn a_profile_may_ask_for_virtual_hosts() {
    let config = tempfile::NamedTempFile::new().unwrap();
    let text = "[profile a]\ns3 =\n  addressing_style = virtual\n[profile b]\nregion = b\n";
    std::fs::write(&config, text).unwrap();
    let file = ("AWS_CONFIG_FILE", config.path().to_str().unwrap());
    let address = |profile, endpoint, bucket| {
        let chosen = [("AWS_DEFAULT_PROFILE", "a"), ("AWS_PROFILE", profile)];
        let all = [KEYS, chosen, [file, ("AWS_ENDPOINT_URL", endpoint)]];
        access(&all.concat()).unwrap().address_of(bucket)
    };
    assert_eq!(address("", "https://store:9", "a-1"), "https://a-1.store:9");
    assert_eq!(address("", "", "a-1"), "https://a-1.s3.us-east-1.amazonaws.com");
    assert_eq!(address("", "https://store", "a.1"), "https://store/a.1");
    assert_eq!(address("", "http://127.0.0.1", "a-1"), "http://127.0.0.1/a-1");
    assert_eq!(address("b", "https://store", "a-1"), "https://store/a-1");
}
