//! Every source, teacher and form of data, after every event.

mod commands;

use std::sync::LazyLock;

use itertools::iproduct;
use m2t_common::network::BackboneSummary;
use m2t_common::protocol::machine::DatasetInfo;
use m2t_common::recipe::facts::EarlierRun;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_common::recipe::{TeacherCost, TeacherView};
use serde_json::json;

use super::*;
use crate::advice::explain;

const SOURCES: [Option<&str>; 6] = [
    None,
    Some("/a/w.pth#key=student"),
    Some("lab/model"),
    Some(MODULE),
    Some(UNTRAINED),
    Some(EARLIER),
];
const MODULE: &str = "/tmp/1/Net";
const UNTRAINED: &str = "/tmp/1/Net#random";
const EARLIER: &str = "/a/first#continue";
const TEACHERS: [Option<&str>; 4] = [
    None,
    Some("lab/teacher"),
    Some("/a/features.npz"),
    Some("/tmp/1/Model.npz"),
];
const DATA: [&str; 4] = [
    "/a/folder",
    "/a/one + /a/two",
    "/a/train.txt",
    "/a/train-{0..3}.tar",
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Event {
    SourceDeleted,
    RunAgain,
    DataGrown,
    FolderMoved,
    CheckpointsLost,
    Extension,
}

const EVENTS: [Event; 6] = [
    Event::SourceDeleted,
    Event::RunAgain,
    Event::DataGrown,
    Event::FolderMoved,
    Event::CheckpointsLost,
    Event::Extension,
];

fn recipe(teacher: Option<&str>) -> Recipe {
    static RECIPES: LazyLock<[Recipe; 2]> = LazyLock::new(|| {
        let sets = [format!("distill.digest={:?}", "0".repeat(64))];
        [&[][..], &sets].map(|sets| resolve(RecipeSource::Preset("demo"), sets, None).unwrap())
    });

    let mut recipe = RECIPES[usize::from(teacher.is_some())].clone();
    recipe.inputs.teacher = teacher.unwrap_or_default().to_owned();
    recipe
}

fn module() -> Box<BackboneSummary> {
    let summary = json!({
        "name": "Net", "digest": "", "graph_digest": "graph", "width": 8, "pixels": [16], "multiply_adds": [1], "activations": [1],
        "n_parameters": 1, "n_channels": 0, "norm_widths": [], "n_tensors": 1, "longest_name": 1, "n_bytes": 1,
    });
    serde_json::from_value(summary).unwrap()
}

fn weights(source: &str) -> Pretrained {
    let mut sets = vec!["augment.mean=[0.5,0.5,0.5]".to_owned()];
    sets.extend((source == UNTRAINED).then(|| WeightsOrigin::Untrained.as_set()));
    let earlier = EarlierRun {
        recipe: recipe(None),
        teacher: None,
        folder: None,
    };

    Pretrained {
        start: m2t_common::recipe::history::FirstWeights::default(),
        blake3: "file".to_owned(),
        used_blake3: source.starts_with(MODULE).then(|| "used".to_owned()),
        sets,
        backbone: source.starts_with(MODULE).then(module),
        pixels: None,
        framing: None,
        earlier: (source == EARLIER).then(|| Box::new(earlier)),
    }
}

fn teacher(digit: &str) -> TeacherFacts {
    TeacherFacts {
        source: String::new(),
        digest: digit.repeat(64),
        width: 8,
        pixels: 16,
        view: TeacherView::None,
        crop: 1.0,
        backbone: None,
        cost: TeacherCost::default(),
        licence: String::new(),
        warnings: Vec::new(),
        reused_rows: None,
    }
}

fn stored(source: Option<&str>, teacher: Option<&str>, event: Event) -> StoredRun {
    let mut recipe = recipe(teacher);
    if source.is_some_and(|source| source.starts_with(MODULE)) {
        recipe.model.backbone = Some(module());
    }

    let import = source.map(weights).map(|own| {
        json!({"file": "", "blake3": own.blake3, "used_blake3": own.used_blake3, "held": "", "sets": own.sets, "summary": []})
    });
    StoredRun {
        branch: None,
        parent: None,
        begun: Some(recipe),
        data: Some(DatasetInfo {
            n_samples: 8,
            fingerprint: "f".to_owned(),
        }),
        init: source.map(|source| InitRecord {
            source: WeightsSource::parse(source),
            blake3: "file".to_owned(),
            sets: weights(source).sets,
        }),
        import: import.map(|json| serde_json::from_value(json).unwrap()),
        progress: match event {
            Event::CheckpointsLost => Progress::Lost,
            Event::Extension => Progress::Finished,
            _ => Progress::Saved,
        },
        folder: "my run".into(),
    }
}

/// The same command after `event`. A source is read only if it has another name now.
fn request(source: Option<&str>, distill: Option<&str>, event: Event) -> StartRequest {
    fn given<T>(recorded: &str, event: Event, facts: T) -> Given<T> {
        let mut source = recorded.replace("/tmp/1/", "/tmp/2/");
        if event == Event::FolderMoved {
            source = source.replace("/a/", "/b/");
        }
        let facts = (source != recorded).then_some(facts);
        let source = source.into();
        Given { source, facts }
    }

    let mut request = StartRequest {
        is_other_branch: false,
        weights: source.map(|source| given(source, event, weights(source))),
        teacher: distill.map(|source| given(source, event, teacher("0"))),
        other_data: None,
        extends: event == Event::Extension,
    };
    if event == Event::RunAgain {
        change_weights(&mut request, |weights| weights.blake3 = "drawn again".to_owned());
    }
    if event == Event::RunAgain && source == Some(UNTRAINED) {
        change_weights(&mut request, |weights| {
            weights.used_blake3 = Some("drawn again".to_owned());
        });
    }
    request
}

fn change_weights(request: &mut StartRequest, change: impl Fn(&mut Pretrained)) {
    if let Some(Given {
        facts: Some(weights), ..
    }) = &mut request.weights
    {
        change(weights);
    }
}

#[test]
fn the_same_command_continues_its_run_after_every_event() {
    for (source, teacher, event) in iproduct!(SOURCES, TEACHERS, EVENTS) {
        let request = request(source, teacher, event);
        let start = choose(&request, &stored(source, teacher, event));

        let way = match event {
            Event::CheckpointsLost => Way::Repeat,
            Event::Extension => Way::Extend,
            _ => Way::Resume,
        };
        let is_copy = |given: &Given<Pretrained>| given.facts.is_some() && event != Event::RunAgain;
        let weights = request.weights.filter(is_copy).map(|given| given.source);
        assert_eq!(
            start,
            Ok(Start { way, weights }),
            "{source:?} {teacher:?} {event:?}"
        );
    }
}

#[test]
fn other_weights_teachers_and_images_are_refused_with_advice_that_works() {
    // The form of the data only appears in the message.
    for ((source, distill, event), data) in iproduct!(SOURCES, TEACHERS, EVENTS).zip(DATA.iter().cycle()) {
        let case = format!("{source:?} {distill:?} {data} {event:?}");
        let stored = stored(source, distill, event);
        let same = || request(source, distill, event);
        let advice = |request| explain(&choose(&request, &stored).expect_err(&case), &stored);
        let is_lost = event == Event::CheckpointsLost;

        let mut other = same();
        let facts = Pretrained {
            blake3: "other".to_owned(),
            used_blake3: Some("other".to_owned()),
            ..weights(MODULE)
        };
        other.weights = Some(Given {
            source: WeightsSource::parse("/tmp/2/Net"),
            facts: Some(facts),
        });
        let expected = match source {
            Some(_) if is_lost => "repeat the command with --output 'my run-2'",
            _ => "repeat the command without --init, and with --output 'my run'",
        };
        assert!(advice(other).ends_with(expected), "{case}");
        choose(
            &StartRequest {
                weights: None,
                ..same()
            },
            &stored,
        )
        .unwrap();

        let mut other = same();
        other.teacher = Some(Given {
            source: WeightsSource::parse("other"),
            facts: Some(teacher("1")),
        });
        assert!(
            advice(other).ends_with("without --distill, and with --output 'my run'"),
            "{case}"
        );
        choose(
            &StartRequest {
                teacher: None,
                ..same()
            },
            &stored,
        )
        .unwrap();

        let mut other = same();
        other.other_data = Some(OtherData {
            path: data.into(),
            difference: "1.jpg is missing".to_owned(),
        });
        let said = advice(other);
        assert!(said.starts_with(data), "{said}");
        assert_eq!(
            said.ends_with("--init 'my run#continue' --output 'my run-2'"),
            !is_lost,
            "{said}"
        );
    }
}

#[test]
fn the_same_file_is_refused_if_it_is_read_in_another_way() {
    let stored = stored(SOURCES[1], None, Event::FolderMoved);
    let mut normalised = request(SOURCES[1], None, Event::FolderMoved);
    change_weights(&mut normalised, |weights| {
        weights.sets[0] = "augment.mean=[0,0,0]".to_owned();
    });

    for request in [
        normalised,
        request(Some("/a/w.pth#key=teacher"), None, Event::FolderMoved),
    ] {
        assert!(matches!(
            choose(&request, &stored),
            Err(Refusal::Weights(Some(_)))
        ));
    }
}

#[test]
fn a_run_without_checkpoints_needs_its_unused_weights_too() {
    let stored = stored(Some(MODULE), None, Event::CheckpointsLost);
    let refusal = choose(&request(Some(MODULE), None, Event::RunAgain), &stored);
    assert_eq!(refusal, Err(Refusal::LostWeights("Net".to_owned())));
}

#[test]
fn a_new_run_has_the_origin_of_its_weights_and_a_given_checkpoint_is_adopted() {
    use WeightsOrigin::{Drawn, EarlierRun, Pretrained, Untrained};
    for (source, origin) in SOURCES
        .into_iter()
        .zip([Drawn, Pretrained, Pretrained, Pretrained, Untrained, EarlierRun])
    {
        let weights = source.map(|source| Given {
            source: WeightsSource::parse(source),
            facts: Some(weights(source)),
        });
        let start = choose(
            &StartRequest {
                weights,
                ..StartRequest::default()
            },
            &StoredRun::default(),
        );
        assert_eq!(start.unwrap().way, Way::Begin(origin));
    }

    let imported = StoredRun {
        data: None,
        ..stored(None, None, Event::RunAgain)
    };
    assert_eq!(
        choose(&StartRequest::default(), &imported).unwrap().way,
        Way::Adopt
    );
}

#[test]
fn a_hash_sign_in_a_file_name_is_no_option() {
    let stored = stored(Some("/a/try#2.pth"), None, Event::FolderMoved);
    let renamed = request(Some("/a/best.pth"), None, Event::FolderMoved);
    let start = choose(&renamed, &stored).unwrap();
    assert_eq!(start.weights, Some(WeightsSource::parse("/b/best.pth")));
}
