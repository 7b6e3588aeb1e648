//! The Python module, its wheel, and the libraries that open exports, through the clients in `tests/clients/`.

use std::path::Path;

use crate::fixture::{CommandFixture, TINY, succeed};

#[test]
fn the_python_module_trains_follows_stops_and_embeds() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(&fixture, "module.py", &[]);
}

#[test]
fn an_encoder_stays_loaded_for_threads_and_workers_and_ends_with_its_owner() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(&fixture, "resident.py", &[]);
}

#[test]
fn onnxruntime_timm_and_transformers_compute_the_trainers_features() {
    client(&CommandFixture::new(), "exports.py", &[]);
}

#[test]
fn a_few_labels_give_predictions_and_the_same_classifier_in_every_format() {
    client(&CommandFixture::new(), "predictions.py", &[]);
}

#[test]
fn pretrained_models_are_judged_and_used_without_a_run() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(&fixture, "models.py", &[]);
}

#[test]
fn every_use_of_an_encoder_reports_what_is_wrong_with_it() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(&fixture, "states.py", &[]);
}

#[test]
fn vits_in_every_layout_equal_their_libraries() {
    client(&CommandFixture::new(), "vits.py", &[]);
}

#[test]
fn families_train_by_name_and_return_to_their_libraries() {
    for names in testbed::Variants::asked_for().one_of([
        &["dinov2", "convnext_atto", "vit"][..],
        &["dinov3", "convnextv2", "vit_tiny_patch16_224"],
        &[
            "registers",
            "convnext",
            "convnextv2_tiny",
            "vit_giant_patch14_reg4_dinov2",
        ],
    ]) {
        let fixture = CommandFixture::new();
        fixture.few_photographs();
        client(&fixture, "families.py", names);
    }
}

#[test]
fn every_layout_comes_back_from_a_run_as_it_came() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let trained = match testbed::Variants::asked_for() {
        testbed::Variants::All => "all",
        _ => "meta-dinov2",
    };
    client(&fixture, "round_trip.py", &[trained]);
}

#[test]
fn mobilenets_equal_timm_and_torchvision_on_the_way_in_and_out() {
    client(&CommandFixture::new(), "mobilenet.py", &[]);
}

#[test]
fn any_model_is_a_teacher_through_its_features() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(&fixture, "any_teacher.py", &[]);
}

#[test]
fn a_module_trains_as_a_backbone_or_is_refused() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(
        &fixture,
        "backbones.py",
        &[concat!(env!("CARGO_MANIFEST_DIR"), "/clients")],
    );
}

#[test]
fn exporter_finds_the_features_inside_wrappers() {
    client(&CommandFixture::new(), "module_features.py", &[]);
}

#[test]
fn exporter_refuses_a_random_module_or_keeps_its_features_and_gradients() {
    let count = match testbed::Variants::asked_for() {
        testbed::Variants::All => "200",
        _ => "40",
    };
    client(&CommandFixture::new(), "random_modules.py", &["0", count]);
}

#[test]
fn a_module_with_adapters_trains_only_those_and_a_run_continues_without_it() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(&fixture, "wrapped_runs.py", &[]);
}

#[test]
fn the_same_call_resumes_a_run_after_any_event() {
    let all = Vec::from_iter((0..25).map(|number| number.to_string()));
    let all = Vec::from_iter(all.iter().map(String::as_str));
    // The first three are those of a module. In 19, the only file of annotations is half written.
    let cases = match testbed::Variants::asked_for() {
        testbed::Variants::All => &all[..],
        _ => &["0", "1", "2", "19"],
    };

    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(&fixture, "resuming.py", &[&["advice"], cases].concat());
}

#[test]
fn a_function_is_a_loss_that_the_run_owns_and_logs() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(&fixture, "own_loss.py", &[]);
}

#[test]
fn a_step_of_a_distillation_in_float64_is_that_of_pytorch() {
    client(&CommandFixture::new(), "distill.py", &[]);
}

#[test]
fn a_clone_builds_a_wheel_with_module_programs_and_description() {
    let clone = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    let arguments = [clone, env!("CARGO_PKG_VERSION")];
    client(&CommandFixture::new(), "wheel_of_clone.py", &arguments);
}

#[test]
fn masks_are_labels_or_are_named_with_a_cure_that_works() {
    data_forms("masks");
}

#[test]
fn doubts_about_masks_reach_plan_and_verdict_and_options_settle_them() {
    data_forms("described_masks");
}

#[test]
fn damaged_annotations_give_the_miou_of_the_data_without_them() {
    data_forms("damaged_annotations");
}

#[test]
fn ordinary_classes_get_no_warning() {
    data_forms("ordinary_classes");
}

#[test]
fn folders_that_are_no_classes_are_named_and_doubted() {
    data_forms("other_folders");
}

#[test]
fn images_without_a_row_of_features_are_warned_of() {
    data_forms("rows");
}

#[test]
fn bands_that_are_no_colours_are_named_and_can_be_selected() {
    data_forms("bands");
}

#[test]
fn tables_with_missing_labels_splits_or_a_column_per_class_are_read() {
    data_forms("tables");
}

#[test]
fn a_warning_that_python_would_raise_does_not_stop_a_run() {
    data_forms("strict_warnings");
}

#[test]
fn the_forms_of_hugging_face_are_read_or_have_a_cure() {
    data_forms("hugging_face");
}

#[test]
fn every_form_of_labelled_images_gives_one_accuracy_and_one_classifier() {
    client(&CommandFixture::new(), "classes.py", &["forms"]);
}

#[test]
fn the_classes_of_two_sets_match_by_name_or_by_numbers_that_fit() {
    client(&CommandFixture::new(), "classes.py", &["two_sets"]);
}

#[test]
fn a_head_on_the_patches_of_a_vit_predicts_alike_in_every_export() {
    client(&CommandFixture::new(), "classes.py", &["patches"]);
}

#[test]
fn a_linear_evaluation_takes_the_encoder_that_a_method_delivers_and_credits_it() {
    client(&CommandFixture::new(), "classes.py", &["foreign"]);
}

#[test]
fn the_progress_bar_is_drawn_every_other_second_at_most() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(&fixture, "notebook.py", &[]);
}

fn data_forms(check: &str) {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    client(&fixture, "data_forms.py", &[check]);
}

/// Runs a copy of a client beside the module, so that it can import it.
fn client(fixture: &CommandFixture, name: &str, arguments: &[&str]) {
    let clients = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
    for script in [name, "stored_graph.py"] {
        std::fs::copy(clients.join(script), fixture.path(script)).unwrap();
    }
    // The clients compare with features at this size.
    fixture.write("tiny.toml", &TINY.replace("pixels = 16", "pixels = 32"));
    let Some(mut client) = fixture.python(name) else {
        return;
    };
    succeed(client.args(arguments));
}
