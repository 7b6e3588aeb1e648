//! Manifests for Kubernetes and Compose: their own tools accept them, and every reference has a target.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::options::knows;
use crate::tools::{succeed, tool};
use crate::{deploy, read};

const KUBERNETES: [&str; 5] = [
    "namespace.yaml",
    "storage.yaml",
    "coordinator.yaml",
    "worker.yaml",
    "network.yaml",
];

fn documents(path: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(&read(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn cluster() -> Vec<Value> {
    let all = KUBERNETES.map(|file| documents(&format!("kubernetes/{file}")));
    all.into_iter().flatten().collect()
}

fn names(objects: &[Value], kind: &str) -> BTreeSet<String> {
    let of_kind = objects.iter().filter(|object| object["kind"] == kind);
    of_kind
        .map(|object| object["metadata"]["name"].as_str().unwrap().to_owned())
        .collect()
}

fn text(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is not a string"))
}

fn list(value: &Value) -> &[Value] {
    value
        .as_array()
        .unwrap_or_else(|| panic!("{value} is not a list"))
}

fn assert_options(program: &str, arguments: &[Value]) {
    for argument in arguments {
        let option = text(argument).split('=').next().unwrap();
        if option.starts_with("--") {
            assert!(knows(program, option), "{program} has no {option}");
        }
    }
}

#[test]
fn the_cluster_is_all_in_the_kustomization() {
    let kustomization = &documents("kubernetes/kustomization.yaml")[0];
    let listed: Vec<_> = list(&kustomization["resources"]).iter().map(text).collect();
    assert_eq!(listed, KUBERNETES);
}

#[test]
fn what_pods_refer_to_is_there() {
    let objects = cluster();
    let claims = names(&objects, "PersistentVolumeClaim");
    let services = names(&objects, "Service");
    let jobs: Vec<_> = objects.iter().filter(|object| object["kind"] == "Job").collect();
    assert_eq!(jobs.len(), 2);
    for job in jobs {
        let pod = &job["spec"]["template"]["spec"];
        let container = &list(&pod["containers"])[0];
        let program = text(&list(&container["command"])[0]);
        assert_options(program, list(&container["args"]));
        let volumes = list(&pod["volumes"]);
        for volume in volumes {
            if let Some(claim) = volume["persistentVolumeClaim"]["claimName"].as_str() {
                assert!(claims.contains(claim), "there is no claim {claim}");
            }
        }
        for mount in list(&container["volumeMounts"]) {
            assert!(
                volumes.iter().any(|volume| volume["name"] == mount["name"]),
                "{mount}"
            );
        }
        for argument in list(&container["args"]).iter().map(text) {
            if let Some(address) = argument.strip_prefix("--coordinator=") {
                let (host, port) = address.split_once(':').unwrap();
                assert!(services.contains(host) && port == "7117", "{address}");
            }
        }
        // Required by the restricted pod security standard, which the namespace enforces.
        let restricted = &container["securityContext"];
        assert_eq!(restricted["allowPrivilegeEscalation"], false);
        assert_eq!(restricted["readOnlyRootFilesystem"], true);
        assert_eq!(restricted["capabilities"]["drop"][0], "ALL");
        assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
        assert_eq!(pod["securityContext"]["seccompProfile"]["type"], "RuntimeDefault");
    }
}

#[test]
fn every_policy_and_service_means_pods_that_there_are() {
    let objects = cluster();
    let pods: Vec<_> = objects
        .iter()
        .filter(|object| object["kind"] == "Job")
        .map(|job| &job["spec"]["template"]["metadata"]["labels"])
        .collect();
    let component = |labels: &Value| labels["app.kubernetes.io/component"].as_str().map(str::to_owned);
    let known: BTreeSet<_> = pods.iter().filter_map(|labels| component(labels)).collect();
    for object in &objects {
        let (kind, selector) = match text(&object["kind"]) {
            "Service" => ("service", &object["spec"]["selector"]),
            "NetworkPolicy" => ("policy", &object["spec"]["podSelector"]["matchLabels"]),
            _ => continue,
        };
        let name = text(&object["metadata"]["name"]);
        // Users start operator pods themselves.
        if let Some(component) = component(selector).filter(|component| component != "operator") {
            assert!(known.contains(&component), "{kind} {name} means {component}");
        }
    }
    // One policy denies all traffic. The others allow what is needed.
    let closed = objects
        .iter()
        .find(|object| object["metadata"]["name"] == "m2t-nothing")
        .unwrap();
    assert_eq!(closed["spec"]["podSelector"], serde_json::json!({}));
    assert_eq!(
        closed["spec"]["policyTypes"],
        serde_json::json!(["Ingress", "Egress"])
    );
    assert!(closed["spec"].get("ingress").is_none() && closed["spec"].get("egress").is_none());
}

#[test]
fn coordinator_and_workers_may_reach_buckets_and_the_hub() {
    let objects = cluster();
    let is_https = |rule: &Value| rule.get("to").is_none() && rule["ports"][0]["port"] == 443;
    let mut policies = objects.iter().map(|object| &object["spec"]);
    let policy = policies.find(|policy| is_https(&policy["egress"][0])).unwrap();
    let components = &policy["podSelector"]["matchExpressions"][0]["values"];
    assert_eq!(list(components), ["coordinator", "worker"]);
}

#[test]
fn a_workers_cache_stays_below_the_limit_of_its_volume() {
    let job = documents("kubernetes/worker.yaml").pop().unwrap();
    let pod = &job["spec"]["template"]["spec"];
    let named = |items: &Value, name: &str| {
        list(items)
            .iter()
            .find(|item| item["name"] == name)
            .unwrap()
            .clone()
    };
    let variables = &pod["containers"][0]["env"];
    assert!(text(&named(variables, "M2T_CACHE")["value"]).starts_with("/tmp/"));
    let number = |size: &Value, unit: &str| text(size).strip_suffix(unit).unwrap().parse::<u64>().unwrap();
    let cache = number(&named(variables, "M2T_CACHE_SIZE")["value"], "GiB");
    let limit = number(&named(&pod["volumes"], "tmp")["emptyDir"]["sizeLimit"], "Gi");
    assert!(cache < limit);
}

#[test]
fn image_and_package_bring_root_certificates() {
    let dockerfile = read("docker/Dockerfile");
    let last_stage = dockerfile.rsplit("\nFROM ").next().unwrap();
    let commands = last_stage
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    let installs = commands.filter_map(|line| line.split_once("apt-get install "));
    let packages: Vec<&str> = installs.flat_map(|(_, rest)| rest.split_whitespace()).collect();
    assert!(packages.contains(&"ca-certificates"), "{packages:?}");
    assert!(read("release/control").contains("\nDepends: ca-certificates,"));
}

#[test]
fn kubernetes_own_schema_takes_the_cluster() {
    // The oldest version that the README allows, and the newest that the validator knows.
    const VERSIONS: [&str; 2] = ["-k1.31", "-k1.37"];
    let Some(mut command) = testbed::python(Path::new("-m")) else {
        return;
    };
    command.args(["kubernetes_validate", "--strict"]).args(VERSIONS);
    command.args(KUBERNETES.map(|file| deploy("kubernetes").join(file)));
    let said = succeed(&mut command);
    assert_eq!(
        said.matches(" passed for resource ").count(),
        VERSIONS.len() * cluster().len(),
        "{said}"
    );
}

#[test]
fn kustomize_builds_the_cluster() {
    let Some(kubectl) = tool("kubectl") else { return };
    // Some builds of kubectl ask the configured cluster for its version, whatever the command.
    let folder = tempfile::tempdir().unwrap();
    let nobody = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    let config = serde_json::json!({
        "clusters": [{"name": "none", "cluster": {"server": format!("http://{nobody}")}}],
        "contexts": [{"name": "none", "context": {"cluster": "none"}}],
        "current-context": "none",
    });
    std::fs::write(folder.path().join("config"), config.to_string()).unwrap();
    let mut kubectl = Command::new(kubectl);
    kubectl.env("KUBECONFIG", folder.path().join("config"));
    let built = succeed(kubectl.arg("kustomize").arg(deploy("kubernetes")));
    let objects: Vec<Value> = serde_saphyr::from_multiple(&built).unwrap();
    assert_eq!(objects.len(), cluster().len());
    assert!(
        !built.contains("image: m2t\n"),
        "the image needs a registry and a tag"
    );
}

#[test]
fn composes_services_are_shut_in_and_their_options_are_the_programs() {
    let compose = &documents("docker/compose.yaml")[0];
    let services = compose["services"].as_object().unwrap();
    assert_eq!(services.len(), 3);
    for (name, service) in services {
        let command = list(&service["command"]);
        assert_options(text(&command[0]), &command[1..]);
        assert_eq!(service["read_only"], true, "{name}");
        assert_eq!(service["cap_drop"][0], "ALL", "{name}");
        assert_eq!(service["security_opt"][0], "no-new-privileges:true", "{name}");
        for secret in service["secrets"].as_array().into_iter().flatten() {
            assert!(compose["secrets"].get(text(secret)).is_some(), "{name}: {secret}");
        }
    }
    assert_eq!(compose["networks"]["training"]["internal"], true);
    let over = &documents("docker/compose.gpu.yaml")[0];
    for (name, service) in over["services"].as_object().unwrap() {
        assert!(services.contains_key(name), "{name}");
        let command = list(&service["command"]);
        assert_options(text(&command[0]), &command[1..]);
    }
}

#[test]
fn compose_takes_its_file() {
    let Some(compose) = tool("docker-compose") else {
        return;
    };
    for files in [&["compose.yaml"][..], &["compose.yaml", "compose.gpu.yaml"]] {
        let mut command = Command::new(&compose);
        command.current_dir(deploy("docker")).env("M2T_DATA", "/data");
        for file in files {
            command.args(["-f", file]);
        }
        succeed(command.args(["config", "--quiet"]));
    }
}

#[test]
fn the_image_is_made_of_the_release_that_the_workspace_names() {
    let dockerfile = read("docker/Dockerfile");
    let workspace =
        std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../Cargo.toml")).unwrap();
    let version = workspace
        .lines()
        .find_map(|line| line.strip_prefix("rust-version = "))
        .unwrap()
        .trim_matches('"');
    assert!(
        dockerfile.contains(&format!("library/rust:{version}-bookworm")),
        "rust {version}"
    );
    // Only the last stage runs, and not as root.
    let last = dockerfile.rsplit("\nFROM ").next().unwrap();
    assert!(last.contains("\nUSER 7117:7117\n"), "{last}");
    assert!(last.contains(" libibverbs1 ibverbs-providers "), "{last}");
}
