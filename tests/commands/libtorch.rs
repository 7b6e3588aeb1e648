//! A daemon loads libtorch for the name of its build only if a library has changed.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

use testbed::Binaries;

use crate::fixture::CommandFixture;

#[test]
fn the_build_is_asked_for_once_and_again_after_a_library_has_changed() {
    let fixture = CommandFixture::new();
    // A library of the trainer that this test can change.
    fixture.write("empty.c", "int nothing;");
    let compile = || fixture.run("cc -shared -o empty.so empty.c", 0);
    let trainer = Binaries::get().path("m2t-trainer");
    let script = format!("#!/bin/sh\necho \"$1\" >>asked\nLD_PRELOAD=./empty.so exec {trainer:?} \"$@\"\n");
    fixture.write("trainer", &script);
    fs::set_permissions(fixture.path("trainer"), fs::Permissions::from_mode(0o755)).unwrap();
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    let n_loads_after_a_start = || {
        let line = format!(
            "M2T_CACHE=cache m2t-worker --coordinator {address} --devices cpu:1 --insecure --trainer ./trainer"
        );
        fixture.start(&line).wait_for_text("with 1 device");
        fs::read_to_string(fixture.path("asked"))
            .unwrap()
            .matches("libtorch")
            .count()
    };
    compile();
    assert_eq!(n_loads_after_a_start(), 1);
    assert_eq!(n_loads_after_a_start(), 1);
    let build = fixture.run("m2t-trainer libtorch", 0);
    assert_eq!(fixture.json("cache/libtorch.json")[0]["build"], build.trim());
    compile();
    assert_eq!(n_loads_after_a_start(), 2);
    fixture.write("cache/libtorch.json", "{");
    assert_eq!(n_loads_after_a_start(), 3);

    // A trainer with other libraries does not displace the answer.
    fixture.write("trainer", &script.replace("./empty.so", ""));
    assert_eq!(n_loads_after_a_start(), 4);
    fixture.write("trainer", &script);
    assert_eq!(n_loads_after_a_start(), 4);
}
