//! The status as lines of text. `m2t status` prints them, and the live view scrolls them.

mod large;
mod missing;
pub(crate) mod shares;

use std::time::Duration;

use itertools::Itertools;
use m2t_common::protocol::report::LoaderStage;
use m2t_common::protocol::status::{
    DeviceStatus, MachineActivity, MachineStatus, MirrorStatus, PhaseName, RunEvent, RunProgress, Status,
    VerificationStatus, WorkAtRisk,
};
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::quality::{self, verdict};
use m2t_common::{DeviceId, Rank, counted, some_of, span};

const SHOWN_EVENTS: usize = 8;
const SHOWN_SLOW_DEVICES: usize = 4;
const BAR: usize = 30;
/// The rows that a small screen shows below the machines.
const DETAILS: [&str; 13] = [
    "world",
    "step",
    "learning rate",
    "goodput",
    "checkpoint",
    "verified",
    "terms",
    "features",
    "result",
    "baseline",
    "teacher",
    "closeness",
    "timeouts",
];
/// Share of a step above which waiting for data is marked in the table, and shown in the progress bar.
pub(crate) const LONG_WAIT: f64 = 0.2;

pub(super) const GOOD: char = '●';
pub(super) const PENDING: char = '◐';
pub(super) const BAD: char = '✗';
const IDLE: char = '○';

/// Returns several lines without a trailing line feed.
pub fn render(status: &Status) -> String {
    let mut lines = summary(status);
    if large::is_large(status) {
        lines.extend(large::first_machines(status));
    } else {
        lines.extend(status.machines.iter().flat_map(machine));
    }

    lines.push(String::new());
    lines.extend(notable_events(status).into_iter().tail(SHOWN_EVENTS).map(event));
    let text = lines.iter().map(|line| printable(line)).join("\n");
    text.trim_end().to_owned()
}

/// Leaves out the routine events that a later one of their kind has superseded.
fn notable_events(status: &Status) -> Vec<&RunEvent> {
    let mut notable: Vec<&RunEvent> = Vec::new();
    for event in &status.events {
        if RunEvent::is_routine(&event.kind) {
            notable.retain(|earlier| earlier.kind != event.kind);
        }
        notable.push(event);
    }
    notable
}

/// Returns all machines with their lines, in the order in which they are shown.
pub(super) fn machines(status: &Status) -> Vec<(&MachineStatus, Vec<String>)> {
    if large::is_large(status) {
        return large::machines(status);
    }
    status.machines.iter().map(|own| (own, machine(own))).collect()
}

/// Returns the lines above the machines.
pub(super) fn summary(status: &Status) -> Vec<String> {
    let lines = facts(status).into_iter().map(line);
    lines.chain([String::new(), shares::fleet(status)]).collect()
}

/// Divides the [`summary`] into what must be on the first screen, and the details.
pub(super) fn split_summary(status: &Status) -> [Vec<String>; 2] {
    let mut parts = [Vec::new(), Vec::new()];
    let mut is_detail = false;
    for (name, text) in facts(status) {
        // A row without a name continues the one before it.
        is_detail = DETAILS.contains(&name) || (is_detail && name.is_empty());
        parts[usize::from(is_detail)].push(line((name, text)));
    }

    parts[0].extend([String::new(), shares::fleet(status)]);
    parts
}

fn line((name, text): (&str, String)) -> String {
    format!("{name:<14}{text}")
}

fn facts(status: &Status) -> Vec<(&'static str, String)> {
    let sign = match status.phase {
        PhaseName::Training | PhaseName::Finished => GOOD,
        PhaseName::Failed => BAD,
        PhaseName::Paused => IDLE,
        _ => PENDING,
    };
    let phase = format!("{sign} {}: {}", phase_name(status.phase), status.reason);

    let world = status.world;
    let batch_per_rank = status.batch_per_rank;
    let batch = u64::from(world) * u64::from(batch_per_rank);
    let fewest = counted(status.min_devices.into(), "device");
    let ranks = counted(world.into(), "rank");
    let ranks = format!("{ranks} of {batch_per_rank} images (batch {batch}), on at least {fewest}");

    let experiment = status.title();
    let mut run = format!("{experiment}, generation {}", status.generation);
    if let Some(shortfall) = missing::shortfall(status) {
        run += &format!("  {shortfall}");
    }

    let mut rows = vec![("run", run), ("phase", phase.trim_end_matches(": ").to_owned())];
    for text in missing::lost_machines(status) {
        rows.push(("lost", text));
    }
    rows.extend(status.elastic_gain.map(|gain| ("hint", shares::hint(gain))));
    // An automatic recipe has no world until it is chosen.
    rows.extend((world > 0).then_some(("world", ranks)));
    rows.extend(status.progress.iter().flat_map(progress));
    rows.extend(shares::limit(status).map(|text| ("limited by", text)));
    rows.extend(ending(status).map(|text| ("ends", text)));
    rows.extend(status.goodput.map(|images| ("goodput", shares::goodput(&images))));
    rows.extend(status.traffic.iter().flat_map(shares::traffic));

    let checkpoint = status.checkpoint.as_ref().map(|checkpoint| {
        let name = format!("{}  digest {}", checkpoint.name, short(&checkpoint.state_digest));
        [name].into_iter().chain(checkpoint.cost.describe()).join("  ")
    });
    rows.push(("checkpoint", checkpoint.unwrap_or("none yet".to_owned())));
    rows.extend(status.at_risk.iter().flat_map(at_risk));
    rows.extend(status.mirror.iter().map(|state| ("mirror", mirror(state))));
    if let Some(checks) = &status.verification {
        rows.push(("verified", verification(checks)));
    }
    rows.extend(mismatches(status).into_iter().map(|text| ("mismatch", text)));

    let others = [&status.miou_evaluation, &status.online_evaluation].map(Option::as_slice);
    for lines in [&status.evaluations[..]].into_iter().chain(others) {
        rows.extend(evaluation(lines).map(|text| ("evaluation", text)));
    }
    for (row, is_of_loss) in [("terms", true), ("features", false)] {
        let all = status.measures.iter();
        let own = all.filter(|(name, _)| quality::is_of_loss(name) == is_of_loss);
        let mut texts = own.map(|(name, value)| {
            quality::describe_measure(name.strip_prefix(quality::LOSS_PREFIX).unwrap_or(name), *value)
        });
        rows.push((row, texts.join(", ")));
    }
    rows.extend(comparison(status));

    for verdict in &status.verdicts {
        rows.extend(clauses("warning", &format!("{BAD} {verdict}")));
    }
    rows.extend(slow_warnings(status));
    let timeout = |(name, wait): &(String, Duration)| format!("{name} {}", span(*wait));
    rows.push(("timeouts", status.changed_timeouts().map(timeout).join(", ")));
    rows.retain(|(_, text)| !text.is_empty());
    rows
}

/// Returns the newest accuracies of the encoder that the run yields, which come first.
fn evaluation(lines: &[EvaluationLine]) -> Option<String> {
    let first = lines.first()?;
    let own = lines.iter();
    let own = own.filter(|line| (line.encoder, line.step) == (first.encoder, first.step));
    let mut figures = own.map(|line| format!("{} {:.1} %", line.method.label(), 100.0 * line.score()));

    Some(format!(
        "{} on {} images, after epoch {}",
        figures.join(", "),
        first.n_images,
        first.epoch
    ))
}

/// Returns a row for each clause of a verdict. Only the first has the name.
fn clauses(name: &'static str, text: &str) -> Vec<(&'static str, String)> {
    let names = std::iter::once(name).chain(std::iter::repeat(""));
    names.zip(verdict::clauses(text).map(str::to_owned)).collect()
}

fn comparison(status: &Status) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();
    let leading = status.miou_comparison.as_ref().or(status.comparison.as_ref());
    if let Some(comparison) = &leading {
        rows = comparison.rows();
        if status
            .verdicts
            .iter()
            .all(|verdict| verdict.text != comparison.text)
        {
            rows.extend(clauses("verdict", &comparison.text));
        }
    }

    let name = if leading.is_some() { "closeness" } else { "verdict" };
    if let Some(closeness) = &status.closeness {
        rows.extend(clauses(name, &closeness.text));
    }

    for warning in status
        .evaluations
        .iter()
        .take(1)
        .flat_map(EvaluationLine::warnings)
    {
        rows.push(("warning", format!("{BAD} {warning}")));
    }
    rows
}

/// Returns no row while a second machine has the state.
fn at_risk(work: &WorkAtRisk) -> Vec<(&'static str, String)> {
    let reason = match work.only_machine {
        _ if work.is_replicated => return Vec::new(),
        Some(_) => "no second machine has the state or verifies steps",
        None => "no second machine has the local teacher statistics",
    };

    let amount = format!(
        "{} since the last checkpoint, about {}",
        counted(work.steps, "step"),
        span(work.duration)
    );
    vec![("at risk", amount), ("", reason.to_owned())]
}

fn mirror(mirror: &MirrorStatus) -> String {
    let step = mirror
        .step
        .map_or("no checkpoint yet".to_owned(), |step| format!("step {step}"));
    let lag = if mirror.lag.is_zero() {
        "up to date".to_owned()
    } else {
        format!(
            "{} and {} behind",
            counted(mirror.lag_steps, "step"),
            span(mirror.lag)
        )
    };

    match &mirror.problem {
        Some(problem) => format!("{}  {step}, {lag}  {BAD} {problem}", mirror.url),
        None => format!("{}  {step}, {lag}", mirror.url),
    }
}

fn verification(checks: &VerificationStatus) -> String {
    let passed = match checks.passed.0 {
        0 => "none yet".to_owned(),
        step => format!("step {step}"),
    };
    let text = format!(
        "{passed}; each device is checked within {}",
        counted(checks.cycle, "step")
    );
    if checks.unchecked.is_empty() {
        return text;
    }
    format!("{text}, but not {}", some_of(checks.unchecked.iter()))
}

fn mismatches(status: &Status) -> Vec<String> {
    let (earlier, shown) = status
        .mismatches
        .split_at(status.mismatches.len().saturating_sub(SHOWN_EVENTS));
    let mut lines = Vec::from_iter(shown.iter().map(ToString::to_string));
    if !earlier.is_empty() {
        lines.push("m2t audit lists the earlier ones".to_owned());
    }
    lines
}

fn slow_warnings(status: &Status) -> Vec<(&'static str, String)> {
    let mut slow = status.machines.iter().flat_map(slow_devices);
    let mut rows = Vec::from_iter(slow.by_ref().take(SHOWN_SLOW_DEVICES));
    if let n_more @ 1.. = slow.count() {
        rows.push((
            "warning",
            format!("{PENDING} and {}", counted(n_more as u64, "more slow device")),
        ));
    }
    rows
}

fn slow_devices(machine: &MachineStatus) -> impl Iterator<Item = (&'static str, String)> {
    machine.devices.iter().filter_map(|device| {
        let id = DeviceId {
            machine: machine.name.clone(),
            index: device.index,
        };
        let slowdown = device.slowdown?;
        let text =
            format!("device {id} holds the group back: it needs {slowdown:.1} times as long as the others");
        Some(("warning", format!("{PENDING} {text}")))
    })
}

pub(super) fn phase_name(phase: PhaseName) -> String {
    format!("{phase:?}").to_lowercase()
}

/// Returns when the run will end and when it must, in local time.
fn ending(status: &Status) -> Option<String> {
    let local = |at| m2t_program::time::time_of_day(at, status.at);
    match (
        status.ends_at.map(local),
        status.deadline.map(m2t_program::time::date_and_time),
    ) {
        (Some(end), Some(deadline)) => Some(format!("at {end}; the deadline is {deadline}")),
        (Some(end), None) => Some(format!("at {end}")),
        (None, deadline) => deadline.map(|deadline| format!("the deadline is {deadline}")),
    }
}

fn progress(at: &RunProgress) -> Vec<(&'static str, String)> {
    let step = at.step.0;
    let total = at.total_steps.max(1);
    let done = (step as f64 / total as f64).min(1.0);
    let bar = "█".repeat((done * BAR as f64) as usize);
    let left = at
        .remaining
        .map_or(String::new(), |left| format!(", {} left", span(left)));

    let per_epoch = at.steps_per_epoch.max(1);
    let n_epochs = total.div_ceil(per_epoch);
    let epoch = (at.epoch + 1).min(n_epochs);
    let in_epoch = at.step_in_epoch;
    let step =
        format!("{step} of {total}; epoch {epoch} of {n_epochs}, step {in_epoch} of {per_epoch} in it");
    let parameters = at.parameter_momentum;
    let statistics = at.statistics_momentum;
    let momenta = format!("momenta: parameters {parameters:.6}, statistics {statistics:.6}");

    let limit = at.bottleneck.map_or("", |stage| match stage {
        LoaderStage::Read => ", limited by reading from storage",
        LoaderStage::Decode => ", limited by decoding",
        LoaderStage::Augment => ", limited by augmentation",
    });
    let waiting = format!("{:.1} % of a step waiting for data{limit}", at.data_wait * 100.0);
    let speed = format!("{:.1} images/s, {waiting}", at.images_per_second);
    let loss = at.loss.map_or("none yet".to_owned(), |loss| format!("{loss:.4}"));

    let mut rows = vec![
        ("progress", format!("{bar:░<BAR$} {:.1} %{left}", done * 100.0)),
        ("step", step),
        ("loss", loss),
        ("learning rate", format!("{:.6}; {momenta}", at.learning_rate)),
        ("speed", speed),
    ];
    if let n @ 1.. = at.replaced {
        rows.push((
            "replaced",
            format!("{} that could not be read", counted(n, "file")),
        ));
    }
    rows
}

/// Returns a line for the machine, and one for each device and slow file.
fn machine(machine: &MachineStatus) -> Vec<String> {
    let sign = sign_of(machine.activity);
    let mut lines = vec![heading(machine, sign)];
    if let Some(network) = &machine.network {
        let sign = network.warning().map_or(IDLE, |_| PENDING);
        lines.push(format!("  {sign} {network}"));
    }
    lines.extend(machine.devices.iter().flat_map(|own| device_lines(machine, own)));
    lines
}

fn heading(machine: &MachineStatus, sign: char) -> String {
    let MachineStatus {
        name, address, state, ..
    } = machine;
    let seen = span(machine.silent_for);
    format!("{sign} {name}  {address}  {state} (last seen {seen} ago)")
}

fn device_lines(machine: &MachineStatus, own: &DeviceStatus) -> Vec<String> {
    let id = format!("{}/{}", machine.name, own.index);
    let slow = |file| format!("  {PENDING} slow file {file}, read by device {id}");
    let mut lines = vec![device(own, sign_of(machine.activity))];
    lines.extend(own.slow_files.iter().map(slow));
    lines
}

fn is_behind(device: &DeviceStatus) -> bool {
    device.data_wait > LONG_WAIT || device.slowdown.is_some()
}

/// The web page has the same colours.
fn sign_of(activity: MachineActivity) -> char {
    use MachineActivity::*;
    match activity {
        Training => GOOD,
        WaitingForData | Starting | Draining | CheckingData | Leaving => PENDING,
        ConnectionLost | CutOff | SetAside | CannotTrain | CannotTakePart => BAD,
        Ready | Spare | Unknown => IDLE,
    }
}

fn device(device: &DeviceStatus, sign: char) -> String {
    let DeviceStatus {
        index, kind, step, ..
    } = device;
    let ranks = match &device.ranks[..] {
        [] if device.is_quarantined => return format!("  {BAD} {index} {kind}  in quarantine"),
        [] if device.shard.is_empty() => return format!("  {IDLE} {index} {kind}  no rank"),
        [] => "-".to_owned(),
        all @ [Rank(first), .., Rank(last)] if all.iter().map(|rank| rank.0).eq(*first..=*last) => {
            format!("{first}-{last}")
        }
        all => all.iter().join(","),
    };

    let sign = if sign == GOOD && is_behind(device) {
        PENDING
    } else {
        sign
    };
    let images = format!("{:?}", device.shard);
    let wait = device.data_wait * 100.0;
    let stage = device
        .bottleneck
        .map_or(String::new(), |stage| format!(" {stage}"));
    let times = device.times.map_or(String::new(), |times| format!("  {times}"));
    format!(
        "  {sign} {index} {kind}  ranks {ranks:<4} images {images:<10} step {step}  data wait {wait:.1} %{stage}{times}"
    )
}

pub(super) fn event(event: &RunEvent) -> String {
    let (hour, minute, second) = utc(event.at.0).as_hms();
    format!("{hour:02}:{minute:02}:{second:02} UTC  {}", event.text)
}

/// Converts milliseconds since 1970.
pub(super) fn utc(milliseconds: u64) -> time::UtcDateTime {
    time::UtcDateTime::from_unix_timestamp((milliseconds / 1000).cast_signed())
        .unwrap_or(time::UtcDateTime::MAX)
}

/// Returns the width of a column, in characters.
pub(super) fn widest(cells: impl Iterator<Item: AsRef<str>>) -> usize {
    cells.fold(0, |width, cell| width.max(cell.as_ref().chars().count()))
}

pub(super) fn short(digest: &str) -> String {
    digest.chars().take(16).collect()
}

/// Replaces control characters, so that texts from machines cannot control the terminal.
pub(super) fn printable(line: &str) -> String {
    line.replace(['\n', '\t'], " ")
        .replace(char::is_control, "\u{fffd}")
}

#[cfg(test)]
pub(crate) mod tests;
