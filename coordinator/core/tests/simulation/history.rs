//! A random setting and list of actions, both made from a seed. A history that fails is shortened.

use std::fmt;
use std::time::Duration;

use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::resolve;
use m2t_common::recipe::resolve::RecipeSource;

use crate::action::{self, Action};
use crate::invariants::Violation;
use crate::mutations::Mutation;
use crate::seen::Seen;
use crate::shell::Disk;
use crate::world::World;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Setting {
    pub(crate) n_machines: usize,
    pub(crate) world: u32,
    /// Bit i is set if machine i lacks the shared disk.
    pub(crate) spooling: u8,
    /// Whether the run begins with `--init`.
    pub(crate) has_weights: bool,
    pub(crate) min_devices: u32,
    pub(crate) replace_wait: Duration,
    /// Value of `run.restarts` in the recipe.
    pub(crate) restarts: u32,
    pub(crate) verify_every: u64,
    pub(crate) keep_every: u64,
    /// Steps between measures; 0 for none.
    pub(crate) measure_every: u64,
    /// In seconds.
    pub(crate) pause_limit: u64,
    pub(crate) on_collapse: &'static str,
    /// Steps of the run.
    pub(crate) total: u64,
    /// Whether steps take seconds, and no epoch ends with a checkpoint.
    pub(crate) is_large: bool,
    pub(crate) has_gpus: bool,
    /// The seconds of `--time`. Such a run begins with a survey.
    pub(crate) time: Option<u64>,
}

const USUAL: Setting = Setting {
    n_machines: 2,
    world: 4,
    spooling: 0,
    has_weights: false,
    min_devices: 1,
    replace_wait: Duration::ZERO,
    restarts: 3,
    verify_every: 100,
    keep_every: 0,
    measure_every: 0,
    pause_limit: 0,
    on_collapse: "warn",
    is_large: false,
    has_gpus: false,
    time: None,
    total: 12,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Any action at any time.
    Chaos,
    /// One fault at a time, with time to recover.
    Gentle,
    /// Chaos, in which one or two devices begin to compute wrongly.
    Faulty,
    /// Chaos, in which a whole machine begins to compute wrongly, and an operator undoes and restores steps.
    Disputed,
    /// Two runs that share their workers, with every command of an operator between rounds of work and some chaos.
    Operated,
    /// A large run on machines whose speeds change, with a few faults.
    Uneven,
    /// A run with a deadline, from before its recipe on.
    Timed,
    /// A run that collapses, diverges or has a faulty machine, with some chaos.
    Unattended,
    /// A run with the default limits, whose machines die with the only copy of a checkpoint, or never get to train.
    Neglected,
    /// GPUs whose RDMA network fails or whose trainers freeze, one fault at a time.
    Rdma,
    /// The same in the midst of chaos.
    RdmaChaos,
    /// A larger cluster, of which some machines lose their RDMA network for good.
    DeadPorts,
}

/// The names of the kinds in `M2T_SEED`.
const NAMES: [(Kind, &str); 12] = [
    (Kind::Chaos, "chaos"),
    (Kind::Gentle, "gentle"),
    (Kind::Faulty, "faulty"),
    (Kind::Disputed, "disputed"),
    (Kind::Operated, "operated"),
    (Kind::Uneven, "uneven"),
    (Kind::Timed, "timed"),
    (Kind::Unattended, "unattended"),
    (Kind::Neglected, "neglected"),
    (Kind::Rdma, "rdma"),
    (Kind::RdmaChaos, "rdma-chaos"),
    (Kind::DeadPorts, "dead-ports"),
];

#[derive(Clone, Debug)]
pub(crate) struct History {
    kind: Kind,
    seed: u64,
    setting: Setting,
    actions: Vec<Action>,
}

impl History {
    pub(crate) fn new(kind: Kind, seed: u64) -> Self {
        let draw = &mut RandomStream::new("simulation", &[kind as u64, seed]);
        let spooling = [0, u8::MAX, draw.below(16) as u8][draw.below(3) as usize];
        let (setting, actions) = match kind {
            Kind::Chaos | Kind::Faulty | Kind::Disputed => {
                let setting = Setting {
                    n_machines: 2 + draw.below(3) as usize,
                    spooling,
                    has_weights: seed % 3 == 1,
                    min_devices: 1 + draw.below(4) as u32,
                    replace_wait: Duration::from_secs([0, 0, 2][draw.below(3) as usize]),
                    restarts: [0, 1, 3][draw.below(3) as usize],
                    verify_every: [5, 1, 4, 100][seed as usize % 4],
                    keep_every: [0, 0, 0, 1, 2][seed as usize / 4 % 5],
                    total: 12,
                    ..USUAL
                };
                let n_actions = draw.below(400);
                let mut actions: Vec<Action> = (0..n_actions).map(|_| action::chaos(draw)).collect();
                if kind == Kind::Faulty {
                    for _ in 0..=draw.below(2) {
                        let at = draw.below(n_actions + 1) as usize;
                        actions.insert(at, Action::GoWrong(draw.below(256) as u8));
                    }
                }
                if kind == Kind::Disputed {
                    add_disputes(&mut actions, draw);
                }
                (setting, actions)
            }
            Kind::Operated => operated(seed, spooling, draw),
            Kind::Timed => timed(draw),
            Kind::Unattended => unattended(spooling, draw),
            Kind::Neglected => neglected(draw),
            Kind::Rdma | Kind::RdmaChaos => rdma(kind, spooling, draw),
            Kind::DeadPorts => dead_ports(spooling, draw),
            Kind::Uneven => uneven(spooling, draw),
            Kind::Gentle => {
                let setting = Setting {
                    n_machines: 3,
                    spooling,
                    has_weights: seed % 3 == 1,
                    verify_every: 10,
                    keep_every: [0, 5][seed as usize % 2],
                    total: 70,
                    ..USUAL
                };
                let mut actions = Vec::new();
                for _ in 0..1 + draw.below(3) {
                    actions.extend((0..20 + draw.below(4)).map(|_| Action::Round));
                    actions.push(Action::Disk(action::any_disk(draw)));
                    // The coordinator may be killed while it handles the fault.
                    actions.extend(
                        (draw.below(4) == 0).then(|| Action::CrashCoordinator(draw.below(20) as usize)),
                    );
                    actions.push(action::fault(draw));
                    actions.extend((0..draw.below(40)).map(|_| Action::Round));
                    actions.push(Action::Disk(Disk::AtOnce));
                }
                (setting, actions)
            }
        };
        Self {
            kind,
            seed,
            setting,
            actions,
        }
    }

    /// Runs all actions, repairs all faults and lets the run finish.
    pub(crate) fn run(&self, mutation: Option<Mutation>) -> Result<Seen, Vec<Violation>> {
        let mut world = World::new(&self.setting, mutation);
        for &action in &self.actions {
            world.act(action);
        }
        world.finish_all_runs();
        let seen = world.end()?;
        // A gentle history always leaves a survivor, so no committed step may be repeated.
        let is_miscounted = match self.kind {
            Kind::Gentle => seen.done != self.setting.total,
            // These faults also strike within a step, which then counts although not all devices have done it.
            Kind::Rdma | Kind::DeadPorts => seen.done > self.setting.total,
            _ => false,
        };
        if is_miscounted {
            let what = format!("{} steps were done in a run of {}", seen.done, self.setting.total);
            let invariant = "no_step_twice";
            return Err(vec![Violation { invariant, what }]);
        }
        Ok(seen)
    }

    /// Runs the history. On failure, panics with the command that replays it.
    pub(crate) fn check(&self) -> Seen {
        match self.run(None) {
            Ok(seen) => seen,
            Err(violations) => panic!("{}", self.tell(&violations)),
        }
    }

    fn tell(&self, violations: &[Violation]) -> String {
        let short = self.shortened();
        let again = short.run(None).err().unwrap_or_default();
        format!(
            "history {self} violates an invariant:\n  {violations:#?}\nreplay it with\n  M2T_SEED={self} cargo test --release -p \
             m2t-coordinator-core --test simulation one_history\nshortened to {} of {} actions, it reports\n  {again:#?}\n{:#?}\n{:?}",
            short.actions.len(),
            self.actions.len(),
            short.setting,
            short.actions,
        )
    }

    /// Removes actions, large pieces first, as long as the history still fails.
    fn shortened(&self) -> Self {
        let mut short = self.clone();
        let mut piece = short.actions.len().div_ceil(2);
        while piece > 0 {
            let mut at = 0;
            while at < short.actions.len() {
                let mut shorter = short.clone();
                let end = (at + piece).min(short.actions.len());
                shorter.actions.drain(at..end);
                if shorter.run(None).is_err() {
                    short = shorter;
                } else {
                    at += piece;
                }
            }
            piece /= 2;
        }
        short
    }
}

fn operated(seed: u64, spooling: u8, draw: &mut RandomStream) -> (Setting, Vec<Action>) {
    let setting = Setting {
        n_machines: 2 + draw.below(2) as usize,
        spooling,
        has_weights: seed % 3 == 1,
        min_devices: 1 + draw.below(3) as u32,
        replace_wait: Duration::from_secs([0, 600][draw.below(2) as usize]),
        verify_every: [6, 100][seed as usize % 2],
        keep_every: [0, 2][seed as usize / 2 % 2],
        // A measurement of the speeds takes 30 steps.
        total: if seed.is_multiple_of(5) { 90 } else { 24 },
        ..USUAL
    };

    let mut actions = Vec::new();
    for _ in 0..draw.below(40) {
        actions.extend((0..draw.below(9)).map(|_| Action::Round));
        actions.extend((0..draw.below(5)).map(|_| action::chaos(draw)));
        actions.push(action::operation(draw));
    }
    if draw.below(4) == 0 {
        let at = draw.below(actions.len() as u64 + 1) as usize;
        actions.insert(at, Action::GoWrong(draw.below(256) as u8));
    }
    (setting, actions)
}

fn uneven(spooling: u8, draw: &mut RandomStream) -> (Setting, Vec<Action>) {
    let n_machines = 2 + draw.below(2) as usize;
    let setting = Setting {
        n_machines,
        spooling,
        verify_every: 500,
        keep_every: 4,
        total: 150,
        is_large: true,
        ..USUAL
    };

    let mut actions = Vec::new();
    for _ in 0..1 + draw.below(3) {
        let machine = draw.below(n_machines as u64) as usize;
        let devices = (0..crate::machine::DEVICES).map(|device| machine + device * n_machines);
        actions.extend(devices.map(|index| Action::ToggleSpeed(index as u8)));
        actions.extend((0..draw.below(90)).map(|_| Action::Round));
        actions.push(action::fault(draw));
    }
    (setting, actions)
}

fn timed(draw: &mut RandomStream) -> (Setting, Vec<Action>) {
    let setting = Setting {
        n_machines: 2,
        verify_every: 500,
        keep_every: 4,
        total: [40, 400][draw.below(2) as usize],
        time: Some(10 + draw.below(150)),
        ..USUAL
    };

    let mut actions = Vec::new();
    for _ in 0..draw.below(9) {
        let most_rounds = [4, 15, 60][draw.below(3) as usize];
        actions.extend((0..draw.below(most_rounds)).map(|_| Action::Round));
        actions.push(action::timed(draw));
        actions.extend((draw.below(4) == 0).then_some(Action::CoordinatorAway(0)));
    }
    (setting, actions)
}

fn unattended(spooling: u8, draw: &mut RandomStream) -> (Setting, Vec<Action>) {
    let setting = Setting {
        n_machines: 2,
        spooling,
        has_weights: draw.below(3) == 0,
        verify_every: [5, 100][draw.below(2) as usize],
        measure_every: [3, 3, 4, 12][draw.below(4) as usize],
        pause_limit: [0, 3, 3][draw.below(3) as usize],
        on_collapse: ["warn", "warn", "fail"][draw.below(3) as usize],
        total: 36,
        ..USUAL
    };

    let mut actions = Vec::new();
    for _ in 0..draw.below(20) {
        actions.extend((0..draw.below(14)).map(|_| Action::Round));
        actions.extend((0..draw.below(3)).map(|_| action::chaos(draw)));
        actions.push(action::unattended(draw));
    }
    if draw.below(4) == 0 {
        let at = draw.below(actions.len() as u64 + 1) as usize;
        actions.insert(at, Action::MachineGoesWrong(draw.below(256) as u8));
    }
    (setting, actions)
}

fn neglected(draw: &mut RandomStream) -> (Setting, Vec<Action>) {
    let defaults = resolve(RecipeSource::Preset("8x_v100_100e"), &[], None)
        .unwrap()
        .run;
    let setting = Setting {
        n_machines: 3,
        spooling: [u8::MAX, 1][draw.below(2) as usize],
        min_devices: [1, 1, 3, 4][draw.below(4) as usize],
        measure_every: 2,
        pause_limit: defaults.pause_limit.as_secs(),
        on_collapse: "fail",
        total: 36,
        ..USUAL
    };

    let mut actions = Vec::new();
    for _ in 0..1 + draw.below(4) {
        actions.extend((0..draw.below(20)).map(|_| Action::Round));
        actions.extend((0..draw.below(3)).map(|_| action::chaos(draw)));
        actions.push(action::neglected(draw));
    }
    (setting, actions)
}

fn rdma(kind: Kind, spooling: u8, draw: &mut RandomStream) -> (Setting, Vec<Action>) {
    // In chaos, the disk of one machine may stay full. A pause limit would give up a state that can be neither written nor sent.
    let fewest = if kind == Kind::Rdma { 1 } else { 2 };
    // Only a run that needs more than two machines tests groups that are too small to train.
    let is_wide = kind == Kind::RdmaChaos && draw.below(2) == 0;
    let mut setting = Setting {
        n_machines: fewest + draw.below(4 - fewest as u64) as usize,
        spooling,
        min_devices: 1 + draw.below(2) as u32,
        pause_limit: if kind == Kind::Rdma { 600 } else { 0 },
        total: 60,
        has_gpus: true,
        ..USUAL
    };
    if is_wide {
        setting = Setting {
            n_machines: 5,
            world: 8,
            min_devices: 5,
            ..setting
        };
    }

    let mut actions = Vec::new();
    for _ in 0..1 + draw.below(3) {
        actions.extend((0..draw.below(20)).map(|_| Action::Round));
        if kind == Kind::Rdma {
            actions.push(Action::Survive(action::gpu_fault(draw)));
            continue;
        }

        actions.push(Action::Inject(action::gpu_fault(draw)));
        for _ in 0..draw.below(12) {
            actions.push(Action::Wait(draw.below(60)));
            actions.extend((0..draw.below(12)).map(|_| action::chaos(draw)));
        }
    }
    (setting, actions)
}

/// Draws any set of dead machines, and a minimum of devices that the others have.
fn dead_ports(spooling: u8, draw: &mut RandomStream) -> (Setting, Vec<Action>) {
    let n_machines = 3 + draw.below(6) as usize;
    let dead = draw.below(1 << n_machines) as u8;
    let world = [4, 8, 8][draw.below(3) as usize];
    // Even a dead machine can train alone.
    let n_healthy = (n_machines - dead.count_ones() as usize).max(1);
    let n_left = world.min((n_healthy * crate::machine::DEVICES) as u32);
    let setting = Setting {
        n_machines,
        world,
        spooling,
        min_devices: [1, n_left, 1 + draw.below(n_left.into()) as u32][draw.below(3) as usize],
        pause_limit: [15, 600][draw.below(2) as usize],
        total: 60,
        has_gpus: true,
        ..USUAL
    };

    let mut actions = vec![Action::Round; draw.below(30) as usize];
    actions.push(Action::FinishWithout(dead));
    (setting, actions)
}

fn add_disputes(actions: &mut Vec<Action>, draw: &mut RandomStream) {
    let at = draw.below(actions.len() as u64 + 1) as usize;
    actions.insert(at, Action::MachineGoesWrong(draw.below(256) as u8));

    for _ in 0..draw.below(30) {
        let at = draw.below(actions.len() as u64 + 1) as usize;
        actions.splice(
            at..at,
            [Action::Round, Action::Round, Action::ResumeFrom(draw.below(12))],
        );
    }
}

/// Formats the history as `M2T_SEED` expects it.
impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, name) = NAMES.iter().find(|(kind, _)| *kind == self.kind).unwrap();
        write!(f, "{name}:{}", self.seed)
    }
}

impl std::str::FromStr for History {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (asked, seed) = text.split_once(':')?;
            let (kind, _) = NAMES.iter().find(|(_, name)| *name == asked)?;
            Some(Self::new(*kind, seed.parse().ok()?))
        };
        let names = NAMES.map(|(_, name)| name).join(", ");
        parse().ok_or_else(|| format!("M2T_SEED is one of {names} with :NUMBER, not {text}"))
    }
}
