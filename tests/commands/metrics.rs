//! TensorBoard reads the files that `m2t metrics` writes, through `tests/clients/events.py`.

use std::path::Path;

use testbed::{Process, python};

use crate::fixture::CommandFixture;

#[test]
fn tensorboard_reads_every_scalar_of_a_run() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/events.py");
    let Some(mut command) = python(&script) else {
        return;
    };
    let fixture = CommandFixture::new();
    let mut steps = String::new();
    for step in 1..=200 {
        let loss = 4.0 / f64::from(step);
        steps +=
            &format!("{{\"step\":{step},\"loss\":{loss},\"images_per_second\":64.0,\"generation\":1}}\n");
    }
    fixture.write("run/metrics.jsonl", &steps);
    fixture.write(
        "run/recipe.json",
        r#"{"name":"run","training":{"world":4,"batch_per_rank":16}}"#,
    );
    fixture.write(
        "run/events.jsonl",
        "{\"at\":10000,\"kind\":\"generation_training\",\"text\":\"generation 1 trains\"}\n",
    );
    fixture.write(
        "run/evaluations.jsonl",
        "{\"step\":200,\"epoch\":9,\"generation\":1,\"encoder\":\"teacher\",\"method\":\"knn\",\"top1\":0.5,\"top5\":0.9,\
         \"n_correct\":5,\"n_correct5\":9,\"n_images\":10,\"n_memory\":90,\"seconds\":1.0}\n",
    );
    fixture.start("m2t metrics run --tensorboard logs").expect_exit(0);
    let mut reader = Process::start("events.py", command.arg(fixture.path("logs/run")));
    reader.expect_exit(0);
    let said = reader.output();
    let count = |tag: &str| said.lines().filter(|line| line.starts_with(tag)).count();
    assert_eq!(count("loss "), 200);
    assert_eq!(count("throughput/images_per_second "), 200);
    for line in [
        "loss 1 11.0 4.0",
        "loss 200 210.0 0.019999999552965164",
        "knn/teacher_top1 200 210.0 0.5",
    ] {
        assert!(said.lines().any(|said| said == line), "{line} is missing");
    }
}
