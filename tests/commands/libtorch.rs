//! A daemon loads libtorch for the name of its build only if a library has changed, and for its GPUs only if they are visible.

use crate::fixture::{CommandFixture, closed_port};

#[test]
fn the_trainers_list_of_libraries_changes_with_one_of_them() {
    let fixture = CommandFixture::new();
    fixture.write("empty.c", "int nothing;");
    let compile = || fixture.run("cc -shared -o empty.so empty.c", 0);
    let libraries = || fixture.run("LD_PRELOAD=./empty.so m2t-trainer __libraries", 0);

    compile();
    let first = libraries();
    assert!(
        first.contains("libtorch_cpu.so") && libraries() == first,
        "{first}"
    );
    compile();
    assert_ne!(libraries(), first);
}

#[test]
fn the_build_is_asked_for_once_per_list_of_libraries() {
    let fixture = CommandFixture::new();
    let (_socket, address) = closed_port();
    let n_loads_after_a_start = |library: &str| {
        fixture.write_program(
            "trainer",
            &format!("#!/bin/sh\necho $1 >>asked\necho $1 of {library} libtorch_cpu.so\n"),
        );
        let line = format!(
            "M2T_CACHE=cache m2t-worker --coordinator {address} -d cpu:1 --insecure --trainer ./trainer"
        );
        fixture.start(&line).wait_for_text("with 1 device");
        fixture.run("cat asked", 0).matches("libtorch").count()
    };

    assert_eq!(["a", "a", "b", "a"].map(n_loads_after_a_start), [1, 1, 2, 2]);
    assert_eq!(
        fixture.json("cache/libtorch.json")[0]["build"],
        "libtorch of b libtorch_cpu.so"
    );
    fixture.write("cache/libtorch.json", "{");
    assert_eq!(n_loads_after_a_start("a"), 3);
}

#[test]
fn the_trainer_is_asked_for_gpus_unless_all_are_hidden() {
    let fixture = CommandFixture::new();
    let (_socket, address) = closed_port();
    fixture.write_program("trainer", "#!/bin/sh\necho $1 >>asked\necho []\n");
    let worker = format!("m2t-worker --coordinator {address} --insecure --trainer ./trainer");

    for (visible, n_questions) in [("", 0), ("-1", 0), ("0", 1)] {
        let line = format!("M2T_CACHE=cache CUDA_VISIBLE_DEVICES={visible} {worker}");
        fixture.start(&line).wait_for_text("with 1 device");
        assert_eq!(fixture.run("cat asked", 0).matches("gpus").count(), n_questions);
    }
}
