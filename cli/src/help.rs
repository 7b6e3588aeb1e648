//! The list of commands in `m2t --help`, and the texts below the options: examples, units and exit codes.

use std::fmt::Write;

/// The commands by task.
const GROUPS: [(&str, &[&str]); 6] = [
    (
        "To train",
        &["train", "demo", "launch", "recipe", "doctor", "set-up"],
    ),
    (
        "While a run trains",
        &[
            "status", "pause", "resume", "stop", "begin", "deadline", "elastic", "drain", "readmit",
            "dismiss",
        ],
    ),
    (
        "To evaluate a run",
        &["report", "metrics", "knn", "probe", "eval", "audit"],
    ),
    ("For weights", &["export", "features", "import", "checkpoint"]),
    ("For images", &["data", "choose", "predict"]),
    ("For your shell", &["completions", "man"]),
];

/// Returns clap's template for the help of `m2t`, because clap itself lists all commands in one block. The groups
/// are indented below one title, since scripts find the commands by that title.
pub fn template(commands: &clap::Command) -> String {
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n\nCommands:".to_owned();
    let indent = " ".repeat(15);

    for (heading, names) in GROUPS {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "\n {heading}");
        for name in names {
            let command = commands.find_subcommand(name).expect("the groups name commands");
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();

            let first = format!("  {name:13}");
            let layout = textwrap::Options::new(80)
                .initial_indent(&first)
                .subsequent_indent(&indent);
            let _ = writeln!(text, "{}", textwrap::fill(&about, layout));
        }
    }

    text + "\nOptions:\n{options}{after-help}"
}

/// For `m2t -h`.
pub const EXIT_CODES: &str = "\
Exit codes: 0 success; 1 failure; 2 invalid options or input. Commands with
other exit codes list them in their own --help.";

/// For `m2t --help`.
pub const M2T: &str = "\
Examples:
  m2t train photos/                   train on your images
  m2t train photos/ --init timm/mobilenetv3_large_100.ra_in1k \\
      --distill facebook/dinov2-small
                                      distil a large model into a small one
  m2t status --watch                  in another terminal
  m2t export outputs/photos --to encoder.onnx

  m2t choose outputs/photos photos/ --to labels.csv --page labels.html
                                      pick the images to label
  m2t predict outputs/photos photos/ --labels labels.csv --to classes.csv
                                      classify the others

  m2t demo                            train on sample images, in a few minutes
  m2t doctor                          check this machine
  m2t recipe                          list the published runs
  m2t recipe 32x_v100_100e            print all keys of one

`m2t COMMAND --help` has examples for each command. To train on several
machines, start m2t-coordinator on one of them and m2t-worker on each, or let
`m2t launch` start them all over ssh. To train your own PyTorch module, call
m2t.train(\"photos\", init=module) in Python.

Exit codes: 0 success; 1 failure; 2 invalid options or input. Commands with
other exit codes list them in their own --help.";

/// For `m2t status`.
pub const STATUS: &str = "\
Examples:
  m2t status                          the run on this machine
  m2t status outputs/photos           a run by its output folder
  m2t status --coordinator 10.0.0.1:7117 --watch
  m2t status --json                   for scripts

If a run does not train, the status says why: \"6 of 8 devices; waiting for 2\".

In a terminal, --watch opens a live view of the run. If the coordinator goes
away, the view says so and reconnects when it is back. NO_COLOR turns colours
off. Keys:
  arrows, Page Up, Page Down, Home, End   scroll
  Tab      switch between status and log
  g        show only regroups in the log
  p, r, s  pause, resume or stop the run, after a confirmation
  d        drain the selected machine, after a confirmation
  q        quit the view; the run continues

If standard output is not a terminal, --watch prints each new status below the
previous one.

Exit codes: 0 success; 1 no coordinator answers, or it went away during --watch
without a terminal; 128 + n if signal n ended the view.";

/// For `m2t data synth`.
pub const SYNTH: &str = "\
Defaults: seed 0, 10 classes, 400 training images and 200 held-out images per
class, 48 x 48 pixels. The same options always produce the same files.

Example:
  m2t data synth photographs --classes 4 --pixels 64

Exit codes: 0 success; 1 failure; 2 an option is out of range, or the folder is
not empty.";

/// For `m2t checkpoint path`.
pub const CHECKPOINT_PATH: &str = "\
Example:
  m2t checkpoint path outputs/demo

Exit codes: 0 success; 2 the run has no checkpoint.";

/// For `m2t checkpoint digest`.
pub const DIGEST: &str = "\
Verifies the files of the checkpoint first. Equal digests mean equal training
states, to the bit, on whatever devices they were trained.

Examples:
  m2t checkpoint digest outputs/demo                             the newest
  m2t checkpoint digest outputs/demo/checkpoints/step-000000400

Exit codes: 0 success; 1 no checkpoint passes verification.";

/// For `m2t set-up`.
pub const SET_UP: &str = "\
The trainer needs the libtorch of torch 2.11. If your environment has that
release, this command downloads nothing unless you give --for or --to. Otherwise
pip or uv fetches a private copy, with your index and proxy, into m2t/ in
XDG_DATA_HOME, which is usually ~/.local/share. m2t train and the Python module
run this command by themselves on first use.

Examples:
  m2t set-up                          for this machine
  m2t set-up --for cu130              on a login node, for the GPU nodes
  m2t set-up --for cu126              for a V100, or a driver for CUDA 12
  m2t set-up --for cpu --download-to wheels
  m2t set-up --for cpu --wheels wheels    then on a machine without a network

Exit codes: 0 success; 1 failure; 2 invalid options, or the download or the
installation failed.";

/// For `m2t doctor`.
pub const DOCTOR: &str = "\
Prints one line per check, which begins with its state:
  ok    nothing to do
  warn  a run works, but it may be slow or fail later
  bad   a run will not work
  skip  not requested, or impossible to check here

Lines with warn and bad end with TO DO and a remedy. m2t doctor repairs nothing
itself. Its estimates of memory and disk space are accurate to about 50 %. It
measures the round trip to the coordinator, but not the throughput, because
gradients do not pass through the coordinator.

Checks: programs, libtorch, instruction-set, devices, driver, gpus, nccl,
nccl-network, cpu-limit, threads, memory-limit, memory, open-files,
process-limit, locked-memory, shared-memory, leftovers, strays, coordinator,
clock, round-trip, data, decoding, held-out, loading, output, output-space,
output-shared. With GPUs and --data, loading runs the loader and a few steps of
the recipe, and compares their speeds.

With DATA, the checks use the recipe, the devices and the output folder of
`m2t train DATA`, or of the run that has begun there. A further check, recipe,
then comes first.

--json prints an array on one line, with an object per check, in this order. The
objects have the keys \"check\", \"state\" and \"found\", and for warn and bad also
\"mend\", the remedy. Names of checks and states are stable; the other texts are
for people and may change.

Examples:
  m2t doctor photos/ --init timm/resnet50.a1_in1k
  m2t doctor --data /data/imagenet/train -d cpu:8 -f 32x_v100_100e
  m2t doctor --data /fast/packed --output /shared/runs/resnet50 \\
      --coordinator 10.0.0.1:7117 --devices gpu:8
  m2t doctor --json

Exit codes: 0 no check is bad; 1 at least one is; 2 invalid options or input.";

/// For `m2t report`.
pub const REPORT: &str = "\
With several runs, the page opens with their accuracies, times and differing
settings, and says which run is measurably better if they were evaluated on the
same images.

The table of results has a row for each recipe and a column for each data set and
protocol. It includes what m2t eval, m2t knn and m2t probe have measured. Runs that
differ only in their seed give a mean and its standard error.

The page contains its plots, tables and styles. It opens without a network, on a
phone, in dark mode and in print. If parts of a run cannot be read, because they
are being written or were cut off, the end of the page and standard error say so.
The page needs JavaScript.

With --pictures or --data, the page shows some training images beside the views
that the network gets, and some with their nearest neighbours among at most 500, at
the start and at the end. If images, checkpoints or pretrained weights are gone, it
says so. Without these options, it has no images, and names no file or machine.

Examples:
  m2t report outputs/demo
  m2t report outputs/demo --pictures
  m2t report outputs/sgd outputs/lars --to compared.html
  m2t report outputs/demo --plots plots --by epochs

Exit codes: 0 success; 1 failure; 2 a folder holds no run, or the options are
invalid.";

/// For `m2t metrics`.
pub const METRICS: &str = "\
TensorBoard tags: loss, learning_rate, momentum/parameters,
momentum/statistics, gradient_norm, throughput/images_per_second,
throughput/data_wait, placement/generation, placement/regroup_seconds,
float16/loss_scale and float16/repeats in that format, and for evaluations
METHOD/ENCODER_top1 and _top5, such as knn/teacher_top1.

CSV columns: run, step, epoch, generation, time, loss, learning_rate,
parameter_momentum, statistics_momentum, gradient_norm, images_per_second,
data_wait, regroup_seconds. For evaluations: run, step, epoch, generation, time,
encoder, method, top1, top5, n_correct, n_images, seconds, and miou if a run is
evaluated on masks. Later versions add columns at the end only. Numbers are
written with all their digits.

The time of a step is computed from the start of its generation and the speed of
each step since. It is accurate to about one step.

Examples:
  m2t metrics outputs/* --tensorboard logs     then: tensorboard --logdir logs
  m2t metrics outputs/demo --tensorboard logs --follow
  m2t metrics outputs/demo --csv demo.csv      and demo.evaluations.csv

Exit codes: 0 success; 1 failure; 2 a folder holds no run, or the options are
invalid.";
