//! Evaluations and cached features change no bit, and their results do not depend on the placement.

use std::fs;

use m2t_common::protocol::report::DeviceEvent;
use m2t_common::quality::evaluation::Method;
use m2t_common::recipe::EncoderKind;

use super::experiment::{Experiment, N_SAMPLES};
use super::run::{End, Run};

/// Returns step, encoder and method of each evaluation, with its numbers of images and of correct ones.
fn figures(run: &Run) -> Vec<(u64, EncoderKind, Method, [u64; 2])> {
    run.heard(|event| match event {
        DeviceEvent::Evaluated { line: of } => {
            Some((of.step.0, of.encoder, of.method, [of.n_images, of.n_correct]))
        }
        _ => None,
    })
}

/// With local statistics, all devices must evaluate those of rank 0.
#[test]
fn evaluations_and_measurements_change_no_bit_and_are_the_same_everywhere() {
    for statistics in ["teacher_statistics=global", "teacher_statistics=local"] {
        let plain = Experiment::of(statistics);
        let evaluated = plain.with("run.evaluate=full run.measured_images=16");
        let [mut one, mut three] = [(); 2].map(|()| Run::of(&evaluated));

        let calm = plain.calm();
        assert_eq!(one.finish(&["a"]), calm);
        assert_eq!(three.finish(&["a", "b", "c"]), calm);

        let steps = Vec::from_iter(figures(&one).iter().map(|(step, ..)| *step));
        assert_eq!(steps, [0, 0, 0, 0, 0, 0, 2, 2, 2, 2, 4, 4, 4, 4]);
        assert_eq!(figures(&three), figures(&one));
    }
}

#[test]
fn a_linear_head_caches_each_view_once_and_has_the_same_result_without_its_cache() {
    let experiment = Experiment::linear_head();
    let mut calm = Run::of(&experiment);
    let course = calm.finish(&["a"]);
    assert!(matches!(
        figures(&calm)[..],
        [(4, EncoderKind::Teacher, Method::Linear, [10, _])]
    ));

    // A record has 32 channels in float32, and 40 bytes of head and checksum.
    let caches = fs::read_dir(calm.output().join("features")).unwrap();
    let files = caches.flat_map(|cache| fs::read_dir(cache.unwrap().path()).unwrap());
    let n_bytes: u64 = files.map(|file| file.unwrap().metadata().unwrap().len()).sum();
    assert_eq!(n_bytes / (40 + 4 * 32), N_SAMPLES);

    let mut run = Run::of(&experiment);
    run.train(&["a"], End::Stop(2));
    fs::remove_dir_all(run.output().join("features")).unwrap();
    assert_eq!(run.finish(&["a", "b", "c"]), course);
    assert_eq!(figures(&run), figures(&calm));
}
