//! What commands may replace, and what their outputs may name.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::path::{Path, PathBuf};

use testbed::Binaries;

use crate::fixture::{CommandFixture, TINY, listening_on, succeed};
use crate::results::assert_has;

const TRAIN: &str = "m2t train -d cpu:1 --listen 127.0.0.1:0 --set steps=2 --set run.measured_images=0";

/// Each command that needs no trainer, and the files that it writes in the folder `OUT`. `m2t-tools` tests the others.
const OUTPUTS: [(&str, &[&str]); 11] = [
    ("export run --to OUT/a.safetensors", &["a.safetensors", "a.md"]),
    ("export run --to OUT/a.pth --what all", &["a.pth"]),
    ("export run --to OUT/a.onnx", &["a.onnx"]),
    (
        "export run --to OUT --format transformers",
        &[
            "model.safetensors",
            "config.json",
            "preprocessor_config.json",
            "README.md",
        ],
    ),
    ("report run --to OUT/a.html --plots OUT", &["a.html", "loss.svg"]),
    ("report run --to OUT/a.md", &["a.md"]),
    ("report run --to OUT/a.csv", &["a.csv"]),
    ("metrics run --csv OUT/a.csv", &["a.csv", "a.evaluations.csv"]),
    ("data check set/val --duplicates --to OUT/a.csv", &["a.csv"]),
    ("data check set/val --duplicates --page OUT/a.html", &["a.html"]),
    ("data decode one.jpg --to OUT/a.png", &["a.png"]),
];

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let files = |path: PathBuf| {
        if path.is_dir() {
            files_below(&path)
        } else {
            vec![path]
        }
    };
    paths.flat_map(files).collect()
}

#[test]
fn an_output_replaces_only_an_unedited_file_of_its_kind() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fs::copy(&files_below(&fixture.path("set/val"))[0], fixture.path("one.jpg")).unwrap();
    let line = format!("{TRAIN} set/train -f tiny.toml --set stem=imagenet --set run.evaluate=light -o run");
    fixture.run(&line, 0);

    for (number, (command, names)) in OUTPUTS.into_iter().enumerate() {
        let folder = format!("out-{number}");
        fs::create_dir(fixture.path(&folder)).unwrap();
        let line = format!("m2t {}", command.replace("OUT", &folder));
        fixture.run(&line, 0);
        fixture.run(&line, 0);

        for name in names {
            let file = fixture.path(&format!("{folder}/{name}"));
            let own = fs::read(&file).unwrap();
            let mut edited = own.clone();
            edited[0] ^= 1;

            // A foreign file has no mark, even if it has the same bytes.
            fs::rename(&file, fixture.path("aside")).unwrap();
            fs::write(&file, &own).unwrap();
            fixture.expect(&line, 2, &format!("{name} exists and is not"));
            assert!(fs::read(&file).unwrap() == own, "{line}: {name}");
            fs::rename(fixture.path("aside"), &file).unwrap();

            fs::write(&file, &edited).unwrap();
            fixture.expect(&line, 2, &format!("{name} was edited"));
            assert!(fs::read(&file).unwrap() == edited, "{line}: {name}");
            fs::write(&file, own).unwrap();
        }
    }

    let line = "m2t features run --data set/val --to out-0/a.safetensors";
    fixture.expect(line, 2, "is an exported model and not a file of features");

    for name in ["recipe.json", "metrics.jsonl", "train_log.txt"] {
        let file = format!("with-{name}/{name}");
        fixture.write(&file, "{\"mine\": 1}\n");
        let line = format!("{TRAIN} set/train -f tiny.toml -o with-{name}");
        fixture.expect(&line, 2, "is not a file of an m2t run");
        assert_eq!(fs::read(fixture.path(&file)).unwrap(), b"{\"mine\": 1}\n");
    }

    fixture.run("m2t import out-0/a.safetensors --to later", 0);
    let line = "m2t export later --to out-0/a.safetensors";
    fixture.expect(line, 2, "is what the run began with");

    fixture.run("m2t export run --to out-0/a.safetensors --no-card", 0);
    assert!(!fixture.path("out-0/a.md").exists());

    fs::rename(fixture.path("run"), fixture.path("=run")).unwrap();
    fixture.run("m2t metrics ./=run --csv b.csv", 0);
    fixture.expect("cat b.csv", 0, "\n'=run,");

    // Alone in its folder, m2t describes only itself.
    succeed(fixture.command("cp -t .").arg(Binaries::get().path("m2t")));
    for (command, name) in [("completions bash --to", "m2t"), ("man", "m2t.1")] {
        fixture.write(&format!("mine/{name}"), "mine");
        let words = format!("{name} exists and is not");
        fixture.expect(&format!("./m2t {command} mine"), 2, &words);
    }
}

/// The report may name the run and its data sets by the last parts of their paths, so these have no marker.
#[test]
fn exports_cards_and_plain_reports_name_no_path_file_or_machine() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.write("acme/acme.toml", TINY);
    fs::rename(fixture.path("set/train"), fixture.path("acme/images")).unwrap();
    fs::rename(fixture.path("set/val"), fixture.path("acme/held-out")).unwrap();
    let images = files_below(&fixture.path("acme/images"));
    fs::write(&images[0], "damaged").unwrap();
    for (number, image) in images.iter().enumerate() {
        fs::rename(image, image.with_file_name(format!("acme-{number}.jpg"))).unwrap();
    }

    let recipe = "-f acme/acme.toml --data acme/images --set stem=imagenet --set run.replaced_limit=0.5";
    fixture.run(&format!("{TRAIN} {recipe} -o acme/acme-first"), 0);
    fixture.run("m2t export acme/acme-first --to acme/acme.pth", 0);
    let sources = "--init acme/acme.pth --distill acme/acme.pth --val acme/held-out --set low_dim=64";
    let mut coordinator = fixture.start(&format!(
        "m2t-coordinator {recipe} {sources} --set steps=3 --set run.on_collapse=warn --start-devices 1 --listen 127.0.0.1:0 --output acme/second"
    ));
    let address = listening_on(&coordinator);
    let line = format!("m2t-worker --coordinator {address} --devices cpu:1 --name acme-host");
    fixture.run(&line, 0);
    coordinator.expect_exit(0);
    fixture.run(
        &format!(
            "{TRAIN} acme/images --set run.replaced_limit=0.5 -b 8 --init acme/second#continue -o acme/third"
        ),
        0,
    );
    let ledger = fs::read_to_string(fixture.path("acme/second/ledger.json")).unwrap();
    assert_has(&ledger, &["acme-host", "acme-0.jpg"]);

    fs::create_dir_all(fixture.path("acme/again/second")).unwrap();
    fs::copy(
        fixture.path("acme/second/recipe.json"),
        fixture.path("acme/again/second/recipe.json"),
    )
    .unwrap();
    fs::create_dir(fixture.path("public")).unwrap();
    for command in [
        "export acme/second --to public/a.pth",
        "export acme/second --to public/b.onnx --labels acme/held-out",
        "export acme/second --to public/c.safetensors --what all",
        "export acme/second --to public/d --format transformers",
        "export acme/third --to public/e.safetensors --like-source",
        "export acme/acme.pth --to public/f.safetensors",
        "report acme/second acme/third acme/again/second --to public/g.html --plots public",
        "report acme/second acme/third --to public/h.md",
        "report acme/second --to public/i.html --no-pictures --data acme/held-out",
    ] {
        fixture.run(&format!("m2t {command}"), 0);
    }

    let root = fixture.folder.path().to_str().unwrap();
    for file in files_below(&fixture.path("public")) {
        let text = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
        let is_report =
            !file.to_str().unwrap().contains("public/d/") && file.file_name().unwrap().to_str() >= Some("g");
        let titles: &[&str] = if is_report {
            &[]
        } else {
            &["run second", "/second", "held-out\""]
        };
        for marker in ["acme", root].iter().chain(titles) {
            let found = text.lines().find(|line| line.contains(marker));
            assert_eq!(found, None, "{} has {marker}", file.display());
        }
    }

    // The state needs only its teacher to continue elsewhere.
    fixture.run("m2t import public/c.safetensors --to elsewhere", 0);
    let line = "m2t train acme/images -d cpu:1 --listen 127.0.0.1:0 --distill acme/acme.pth --val acme/held-out -o elsewhere";
    fixture.run(line, 0);
}

#[test]
fn the_mistyped_path_of_a_run_is_not_sent_to_the_hub() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let hub = TcpListener::bind("127.0.0.1:0").unwrap();
    hub.set_nonblocking(true).unwrap();
    let address = hub.local_addr().unwrap();
    let m2t = format!(
        "HF_HUB_OFFLINE=0 NO_PROXY=127.0.0.1 HF_HOME=hub HF_TOKEN=dummy HF_ENDPOINT=http://{address} m2t"
    );

    for command in [
        "export lab/first --best --to a.pth",
        "train set --init lab/first#continue -d cpu:1 --listen 127.0.0.1:0",
        "train set --init lab/first -d cpu:1 --listen 127.0.0.1:0",
        "train set --distill lab/first -d cpu:1 --listen 127.0.0.1:0",
    ] {
        fixture.expect(&format!("{m2t} {command}"), 2, "or write hf://lab/first");
    }
    assert_eq!(hub.accept().unwrap_err().kind(), ErrorKind::WouldBlock);

    fs::create_dir_all(fixture.path("hub/hub/models--lab--cached/snapshots")).unwrap();
    for model in [
        "hf://lab/first",
        "lab/first@v1",
        "lab/cached",
        "timm/resnet18.a1_in1k",
    ] {
        let line = m2t.replace("OFFLINE=0", "OFFLINE=1");
        let line = format!("{line} train set -d cpu:1 --listen 127.0.0.1:0 --init {model}");
        fixture.expect(&line, 2, "HF_HUB_OFFLINE forbids a download");
    }
}

#[test]
fn a_network_that_no_device_can_hold_is_refused_before_the_run() {
    let fixture = CommandFixture::new();
    let line = format!("{TRAIN} data -f tiny.toml --set arch=resnet50 --set channels=1024 -o run");
    fixture.expect(&line, 2, "and the limit is 32 GiB");

    let line = "m2t train data -f tiny.toml --set arch=resnet50 --set channels=512 -d cpu:64 --world 64 -b 128 --listen 127.0.0.1:0 -o run";
    if rustix::system::sysinfo().totalram < 512 << 30 {
        fixture.expect(line, 2, "and this machine has");
    }
}
