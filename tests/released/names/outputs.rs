//! What a real run and the commands around it write: JSON fields with their types, files, routes and metrics.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::Value;
use testbed::{PATIENCE, Process, wait_for};

use super::Names;
use crate::folder::Folder;

const ROUTES: [&str; 12] = [
    "GET /",
    "GET /healthz",
    "GET /metrics",
    "GET /api/status",
    "GET /api/stream",
    "GET /api/history",
    "GET /api/events",
    "GET /api/chronicle",
    "GET /api/me",
    "POST /api/login",
    "POST /api/logout",
    "POST /api/orders",
];

/// Commands that print JSON, by the name of their document.
const PRINTING: [(&str, &str); 10] = [
    ("audit", "m2t audit outputs/run --json"),
    ("data-check", "m2t data check data/train --json"),
    ("doctor", "m2t doctor --json"),
    ("recipe", "m2t recipe tiny.toml --json"),
    ("knn", "m2t knn outputs/run --data data --k 3"),
    ("knn-folds", "m2t knn outputs/run --data data --k 3 --folds 2"),
    ("probe", "m2t probe outputs/run --data data"),
    ("status", "m2t status --coordinator outputs/run --json"),
    ("trainer-doctor", "m2t-trainer doctor"),
    (
        "measure",
        "m2t-trainer measure --batch 2 --steps 1 --set arch=resnet18 --set channels=8 --set pixels=32 --set hidden_dim=8",
    ),
];

/// Fields that depend on the timing of a run or on the machine. `documented` has those that programs can rely on.
const BY_CHANCE: [&str; 7] = [
    ".bottleneck",
    ".slow_files",
    ".recovery",
    ".mend",
    ".remaining",
    ".cuda.",
    ".nccl.",
];

/// A run that has evaluated its encoders, has a verdict, and is paused.
pub(super) struct Run {
    _processes: [Process; 2],
    folder: Folder,
    /// Host and port.
    page: String,
}

impl Run {
    pub(super) fn start() -> Self {
        let folder = Folder::of_oldest_release();
        // These rates ruin the encoder, so that the status has a verdict.
        let coordinator = folder.start(
            "m2t-coordinator --experiment tiny.toml --set epochs=10000 --set run.evaluate_every=1 \
             --set lr256=10 --set weight_decay=0.05 --set parameter_momentum=0.5 \
             --set run.keep_checkpoints=1000 --data data/train --output outputs/run --start-devices 1 --listen 127.0.0.1:0",
        );
        let page = page_of(&coordinator);
        // So that `data check` has a file to list as ignored.
        std::fs::write(folder.path("data/train/notes.txt"), "").unwrap();
        let worker = folder.start("m2t-worker --coordinator outputs/run --devices cpu:1");
        let run = Self {
            _processes: [coordinator, worker],
            folder,
            page,
        };
        let is_judged = |status: &Value| {
            status["evaluations"][0]["epoch"].as_u64() > Some(0) && status["verdicts"][0].is_object()
        };
        // A verdict may pass before the run has paused.
        wait_for("a pause with a verdict", || {
            run.wait_for("a verdict on an epoch", is_judged);
            run.folder.run("m2t pause --coordinator outputs/run");
            run.wait_for("the pause", |status| status["phase"] == "paused");
            if is_judged(&run.get("/api/status")) {
                return Some(());
            }
            run.folder.run("m2t resume --coordinator outputs/run");
            None
        });
        run
    }

    pub(super) fn list(&self) -> Names {
        let mut names = Names::new();
        for route in ROUTES {
            let (code, _) = self.ask(route);
            if !matches!(code, 404 | 405) {
                names.insert(format!("route {route}"));
            }
        }
        for path in ["/api/status", "/api/history", "/api/events", "/api/me"] {
            add_fields(&format!("json {path} "), &self.get(path), &mut names);
        }
        add_metrics(&self.ask("GET /metrics").1, &mut names);
        for (document, line) in PRINTING {
            add_fields(&format!("json {document} "), &self.folder.json(line), &mut names);
        }
        for check in self.folder.json("m2t doctor --json").as_array().unwrap() {
            names.insert(format!("check {}", check["check"].as_str().unwrap()));
        }
        self.add_files(&mut names);
        self.add_exports(&mut names);
        names.retain(|name| !BY_CHANCE.iter().any(|field| name.contains(field)));
        names
    }

    fn add_files(&self, names: &mut Names) {
        for file in self.folder.files("outputs/run") {
            let name = match file.split('/').collect::<Vec<_>>()[..] {
                [first, ..] if first.starts_with('.') => continue,
                ["checkpoints", step, _] if !step.starts_with("step-") => continue,
                ["checkpoints", _, name] => format!("checkpoints/step-*/{name}"),
                [_] if file.ends_with(".listing.gz") => "data-*.listing.gz".to_owned(),
                _ => file.clone(),
            };
            let path = format!("outputs/run/{file}");
            let documents = match file.rsplit('.').next() {
                Some("json") => vec![self.folder.read(&path).parse().unwrap()],
                Some("jsonl") => self.folder.lines(&path),
                _ => Vec::new(),
            };
            for document in &documents {
                add_fields(&format!("json {name} "), document, names);
            }
            names.insert(format!("file {name}"));
        }
    }

    /// Adds the metadata of safetensors files.
    fn add_exports(&self, names: &mut Names) {
        for command in ["export outputs/run", "features outputs/run --data plain"] {
            let name = command.split(' ').next().unwrap();
            self.folder
                .run(&format!("m2t {command} --to new-{name}.safetensors"));
            let bytes = std::fs::read(self.folder.path(&format!("new-{name}.safetensors"))).unwrap();
            let (_, header) = safetensors::SafeTensors::read_metadata(&bytes).unwrap();
            let keys = header.metadata().iter().flat_map(|metadata| metadata.keys());
            names.extend(keys.map(|key| format!("metadata {name} {key}")));
        }
    }

    fn wait_for(&self, what: &str, wanted: impl Fn(&Value) -> bool) {
        wait_for(what, || {
            std::thread::sleep(std::time::Duration::from_millis(50));
            wanted(&self.get("/api/status")).then_some(())
        });
    }

    fn get(&self, path: &str) -> Value {
        self.ask(&format!("GET {path}")).1.parse().unwrap()
    }

    fn ask(&self, route: &str) -> (u16, String) {
        ask(&self.folder, &self.page, route)
    }
}

/// Returns host and port of the page, once a program has printed them.
pub(super) fn page_of(program: &Process) -> String {
    program.wait_for_line("the address of its page", |line| {
        let (_, address) = line.split_once("page at http://")?;
        address.split('/').next().map(str::to_owned)
    })
}

/// Asks the page of `outputs/run`, and returns the status code and the body. The stream of statuses has no end, so its
/// body is not read.
pub(super) fn ask(folder: &Folder, page: &str, route: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(page).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let token = folder.read("outputs/run/state/security/viewer.token");
    let headers = format!("Host: {page}\r\nAuthorization: Bearer {}", token.trim());
    write!(stream, "{route} HTTP/1.0\r\n{headers}\r\n\r\n").unwrap();
    let limit = if route.ends_with("/stream") { 16 } else { u64::MAX };
    let mut answer = String::new();
    stream.take(limit).read_to_string(&mut answer).unwrap();
    let code = answer.split(' ').nth(1).unwrap().parse().unwrap();
    let (_, body) = answer.split_once("\r\n\r\n").unwrap_or_default();
    (code, body.to_owned())
}

pub(super) fn add_fields(path: &str, value: &Value, names: &mut Names) {
    let kind = match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                add_fields(&format!("{path}.{name}"), value, names);
            }
            return;
        }
        Value::Array(values) => {
            for value in values {
                add_fields(&format!("{path}[]"), value, names);
            }
            return;
        }
        Value::Null => return,
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "text",
    };
    names.insert(format!("{path}: {kind}"));
}

/// Adds the metrics of Prometheus's text format, with their types and labels.
pub(super) fn add_metrics(text: &str, names: &mut Names) {
    for line in text.lines() {
        if let Some(typed) = line.strip_prefix("# TYPE ") {
            names.insert(format!("metric {typed}"));
        } else if let Some((metric, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) {
            let labels = labels.split("\",").filter_map(|label| label.split('=').next());
            names.extend(labels.map(|label| format!("label {metric} {label}")));
        }
    }
}
