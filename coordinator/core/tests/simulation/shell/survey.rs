//! The coordinator before its recipe.

use std::time::Duration;

use m2t_common::Timestamp;
use m2t_common::protocol::machine::Welcome;
use m2t_common::protocol::survey::{MachineFacts, SurveyAnswer, SurveyTopic, Trial};
use m2t_common::recipe::facts::{DataFacts, HeldOut, Processor};
use m2t_coordinator_core::{ExpectedCluster, Input, Quorum, Survey, SurveySettings};

use super::{N_SAMPLES, Shell};
use crate::network::Network;
use crate::trainer::Cluster;

impl Shell {
    pub(super) fn new_survey(&self) -> Survey {
        let settings = self.settings.clone();
        Survey::new(SurveySettings {
            run: Welcome {
                heartbeat_timeout: settings.heartbeat_timeout(),
                recipe: settings.recipe,
                data: settings.data,
                output: settings.output,
                bound: None,
                probe: settings.probe,
            },
            quorum: Quorum {
                n_given_devices: 0,
                expected: ExpectedCluster {
                    n_devices: None,
                    n_machines: Some(2),
                },
                n_machines: 2,
                n_devices: 1,
                quiet: Duration::from_secs(5),
            },
            version: settings.version,
        })
    }

    /// Passes an input to the survey, and opens the run once that is complete.
    pub(super) fn hold_survey(
        &mut self,
        now: Timestamp,
        input: &Input,
        network: &mut Network,
        cluster: &mut Cluster,
    ) {
        let mut survey = self.survey.take().unwrap();
        let mut effects = Vec::new();
        let heard = self
            .mutation
            .map_or_else(|| input.clone(), |mutation| mutation.distort_for_survey(input));
        survey.handle(now, heard, &mut effects);
        if survey.findings().is_some() {
            survey.try_out(self.settings.recipe.clone());
        }

        self.seen.mark(survey.marks());
        self.check_timing(input, &effects, cluster);
        for effect in effects {
            self.carry_out(effect, network, cluster);
        }

        if survey.trial().is_none() {
            self.survey = Some(survey);
            return;
        }
        self.open(now, network, cluster);
        for hello in self.core.take_over(survey) {
            self.input(now, &hello, network, cluster);
        }
    }
}

pub(crate) fn answer_on(topic: SurveyTopic) -> SurveyAnswer {
    match topic {
        SurveyTopic::Trial => SurveyAnswer::Trial(Trial::default()),
        SurveyTopic::Facts => SurveyAnswer::Facts(MachineFacts {
            data: DataFacts {
                n_samples: N_SAMPLES,
                n_classes: 0,
                side: Some(64),
                n_tiles: None,
                n_annotated: 0,
                has_strips: false,
                held_out: HeldOut::None,
            },
            fingerprint: "first".into(),
            labels: "/data".into(),
            processor: Processor::Cpu,
            gpu_memory: None,
            n_cores: 2,
            core_pool: String::new(),
        }),
    }
}
