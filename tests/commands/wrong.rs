//! Wrong input to each program, refused with the documented exit code and one sentence that names the cause.
//!
//! The tests of `m2t-common` have the wrong recipes. For problems that a program waits for, see `waits`.

use std::net::TcpListener;

use crate::disk::Mount;
use crate::fixture::{CommandFixture, TRAIN_HERE, assert_says, closed_port};

/// In the tables, `START` is a right command for a coordinator, and nothing listens at `CLOSED`.
const START: &str = "m2t-coordinator -f tiny.toml --listen 127.0.0.1:0";

const COORDINATOR: &str = "
2 | m2t-coordinator | --experiment & --help
2 | START --wrold 8 | --wrold & --world
2 | START --world 0 | --world & 0
2 | START --hue=0.2 | use --set augment.hue=…
2 | m2t-coordinator --listen 127.0.0.1:0 -f 8x_v100_100 | 8x_v100_100e
2 | m2t-coordinator --listen 127.0.0.1:0 -f missing.toml | missing.toml
2 | m2t-coordinator --listen 127.0.0.1:0 -f folder.toml | folder.toml
2 | m2t-coordinator --listen 127.0.0.1:0 -f broken.toml | broken.toml & line 2
2 | START --set batch=18 | batch = 18 & world = 4 & 16
2 | START --set run.replaced_limit=5 | replaced_limit & between 0 and 1
2 | START --min-devices 99 | --min-devices 99 & at most 4
2 | START --start-devices 99 | --start-devices 99 & at most 4
2 | START --tls-cert no.pem --tls-key no.key | no.key
2 | START --tls-client-ca tiny.toml | --tls-client-ca tiny.toml & PEM
2 | START --insecure --tls-cert a --tls-key b | --insecure & --tls-cert
2 | m2t-coordinator token new --role worker --state nowhere | nowhere & --state
2 | m2t-coordinator token new --role owner --state x | owner
2 | m2t-coordinator -f tiny.toml --listen here | --listen & here
2 | START --output a-file | a-file & --output
2 | START --output a-file/below | a-file/below & --output
2 | START --state spoilt | spoilt & --state
";

const WORKER: &str = "
2 | m2t-worker | --coordinator
2 | m2t-worker --coordinator nowhere | nowhere & 10.0.0.1:7117
2 | m2t-worker --coordinator 127.0.0.1:0 | 127.0.0.1:0 & 7117
2 | m2t-worker --coordinator CLOSED --devices gpu | gpu & cpu:2
2 | m2t-worker --coordinator CLOSED --devices cpu:0 | cpu:0 & 1 to 64
2 | m2t-worker --coordinator CLOSED --devices gpu:GPU-00000000-0000-0000-0000-000000000000 | --devices gpu:GPU-00000000-
2 | m2t-worker --coordinator CLOSED --devices 0-3 | --devices 0,1,2,3: no NVIDIA driver on this machine
2 | m2t-worker --coordinator CLOSED --name a/b | a/b & letters & --name
2 | m2t-worker --coordinator CLOSED --trainer nothing | nothing & --trainer
";

const OPERATOR: &str = r#"
2 | m2t | Usage & status
2 | m2t statsu | statsu & status
2 | m2t status --jsn | --jsn & --json
1 | m2t status --coordinator CLOSED | m2t: no coordinator answers at CLOSED & --coordinator
2 | m2t status --coordinator nowhere | nowhere & 7117
2 | m2t status --coordinator CLOSED --tls-ca tiny.toml | --tls-ca tiny.toml & PEM
2 | M2T_TOKEN=hush-hush m2t pause --coordinator CLOSED | M2T_TOKEN & holds no token & !hush
2 | m2t stop missing | missing is not a folder
2 | m2t train | data/imagenet_train & --data
2 | m2t train missing | missing does not exist; check the path that you gave as DATA
2 | m2t train --data data/missing | data/missing does not exist & --data
2 | m2t train --tensorboard data | put DATA before --tensorboard
2 | m2t train -f tiny --data data | no preset is called "tiny" & ends in .toml
2 | m2t train -f linear_byol --data data | --init & m2t eval
2 | TRAIN -d gpu:GPU-00000000-0000-0000-0000-000000000000 | --devices gpu:GPU-00000000-
2 | TRAIN --epoch 2 | --epochs
2 | TRAIN --weight-decay 1e-4 | use --set weight_decay=… & !a similar argument
2 | TRAIN --set steps=5 --epochs 1 | steps = 5 and epochs = 1 & one of the two
2 | TRAIN --set run.evaluate=lihgt | lihgt & light
2 | TRAIN --set run.evaluate_every=0 | run.evaluate_every & 0
2 | TRAIN --set run.evaluate=light --set run.evaluate_on=nowhere | nowhere
2 | TRAIN -b 6 | batch=6 & batch = 6 & 8
2 | TRAIN -b many | many & --batch-size
2 | TRAIN --init ./missing.pth | missing.pth
2 | TRAIN --listen nowhere | --listen & write HOST:PORT
2 | MACHINE=4 MACHINE_TOTAL=4 TRAIN | MACHINE=4 & 0 to 3
2 | MACHINE=one TRAIN | MACHINE=one & whole number
2 | m2t launch a-file -f tiny.toml --data data -o out --listen nowhere | --listen & write HOST:PORT
2 | m2t launch a-file -f tiny.toml --data data -o out --listen CLOSED --here | a-file: there is no host in it
2 | m2t eval | RUN & --help
2 | m2t eval data | data & holds no checkpoint
2 | m2t eval data --side both | both & teacher
2 | m2t eval data --head dino | dino & byol
2 | m2t doctor --devices many | many & cpu:2
2 | m2t doctor --coordinator nowhere | nowhere & 7117
2 | m2t doctor -f missing.toml | missing.toml
2 | m2t doctor -f automatic | depends on the training images
2 | m2t doctor data --set btach=8 | did you mean `batch`
2 | m2t doctor --min-devices 2 | so --min-devices has no effect
2 | m2t recipe 9x_v100 | 9x_v100 & 8x_v100
2 | m2t recipe /nowhere/own.toml | /nowhere/own.toml
2 | m2t recipe 8x_v100_100e --set lr=1 | m2t: --set lr=1: there is no key `lr`; did you mean `lr256`?
2 | m2t recipe diff tiny.toml 33x_v100_100e | did you mean
2 | m2t recipe --world 4 | need a recipe
2 | m2t recipe data --extend | so --extend has no effect
2 | m2t recipe --epochs 2 | need a recipe or training images
2 | m2t recipe data --data data | both data and --data
2 | m2t recipe demo -f tiny.toml | demo is not a folder
2 | m2t recipe sets/train | sets/train does not exist
2 | m2t recipe diff tiny.toml missing.toml | missing.toml
2 | m2t report | RUN
2 | m2t report empty | empty & metrics.jsonl & recipe.json
2 | m2t report nowhere | nowhere & output folder
2 | m2t metrics empty | --tensorboard & --csv
2 | m2t metrics empty --csv x.csv | empty & metrics.jsonl
2 | m2t audit empty | empty & recipe.json
2 | m2t import evil.pkl --to new | evil.pkl & torch.save & safetensors
2 | m2t import a-file --to out-taken | out-taken & --to
2 | m2t data synth data | data & is not empty
2 | m2t data synth new --classes 0 | classes & 0
2 | m2t data check nowhere | nowhere
2 | m2t data check empty | empty & class folder
2 | m2t data arrange data/odd --labels missing.txt | missing.txt
1 | m2t checkpoint digest empty | empty
1 | m2t checkpoint digest spoilt-checkpoint | spoilt-checkpoint & manifest
"#;

/// These commands need the real trainer.
const TRAINER: &str = "
2 | m2t export | Usage: m2t export & --to
2 | m2t export empty --to x.safetensors | empty
2 | m2t knn | Usage: m2t knn & --data
2 | m2t features empty --data data --to x.csv | x.csv & .npy
1 | m2t-trainer run broken.toml | broken.toml
1 | m2t-trainer run --link nowhere.socket --daemon-version VERSION | nowhere.socket
";

fn desk() -> CommandFixture {
    let fixture = CommandFixture::with_four_ranks(8);
    fixture.write("broken.toml", "batch = 16\nworld = = 4\n");
    fixture.write("a-file", "");
    fixture.write("evil.pkl", "cos\nsystem\n(S'touch new'\ntR.");
    fixture.write("out-taken/metrics.jsonl", "");
    fixture.write("spoilt/journal.redb", "this is no journal");
    fixture.write("spoilt-checkpoint/manifest.json", "{}");
    fixture.run("mkdir folder.toml empty", 0);
    fixture
}

fn assert_refused(fixture: &CommandFixture, table: &str) {
    let (_socket, closed) = closed_port();
    let table = table.replace("START", START).replace("CLOSED", &closed);
    let table = table.replace("TRAIN", "m2t train -f tiny.toml --data data");
    for said in fixture.assert_answers(&table.replace("VERSION", env!("CARGO_PKG_VERSION"))) {
        // Messages of the argument parser have more lines, with hints and the usage.
        let is_parsers = said.starts_with("error: ") || said.contains("Usage: ");
        let sentences = said.lines().filter(|line| !line.contains(" INFO "));
        assert!(is_parsers || sentences.count() == 1, "{said}");
    }
    for name in ["out", "x.safetensors", "new"] {
        assert!(!fixture.path(name).exists(), "a refused command created {name}");
    }
}

#[test]
fn coordinator_daemon_and_m2t_refuse_in_a_sentence() {
    let fixture = desk();
    fixture.fake_trainers();
    for table in [COORDINATOR, WORKER, OPERATOR] {
        assert_refused(&fixture, table);
    }
}

#[test]
fn the_trainer_and_its_tools_refuse_in_a_sentence() {
    assert_refused(&desk(), TRAINER);
}

#[test]
fn a_port_or_an_output_folder_in_use_is_named_and_its_user_goes_on() {
    let fixture = CommandFixture::new();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    let (_first, address) = fixture.coordinator("");
    fixture.assert_answers(&format!(
        "2 | m2t-coordinator -f tiny.toml -o other --listen {taken} | {taken} & --listen
         2 | {START} --data data -o out | another coordinator works in the output folder
         0 | m2t status --coordinator {address} | gathering"
    ));

    // The reason comes from a child that has already ended.
    for _ in 0..10 {
        let line = format!("{TRAIN_HERE} -f tiny.toml --data data --listen {taken}");
        fixture.expect(&line, 2, "choose another address with --listen");
    }
}

#[test]
fn an_output_folder_that_cannot_be_written_is_named() {
    let fixture = CommandFixture::new();
    if let Some(_mount) = Mount::tmpfs(&fixture.path("readonly"), "ro,size=1m") {
        let table = "2 | START -o readonly | readonly & Read-only
                     2 | START -o readonly/below | readonly/below & Read-only";
        assert_refused(&fixture, table);
    }
}

#[test]
fn a_trainer_that_cannot_be_run_ends_the_run_by_its_name() {
    let fixture = CommandFixture::new();
    fixture.write_program("no-trainer", "this is no program");
    let (mut coordinator, address) = fixture.coordinator("--world 1");
    let worker = format!("m2t-worker --coordinator {address} --trainer no-trainer");
    assert_says(&fixture.run(&worker, 2), "could not be started & no-trainer");
    coordinator.expect_exit(2);
    assert_says(&coordinator.output(), "no-trainer & the run cannot be trained");
}
