//! Converts `survey.proto` to and from `m2t_common::protocol::survey`.

use m2t_common::protocol::survey::{DataNotes, MachineFacts, SurveyAnswer, SurveyTopic, Trial};
use m2t_common::recipe::facts::{DataFacts, HeldOut, Processor};

use super::{Field, enumeration, message, name, one_of, value, wrapper};
use crate::{WireError, wire};

enumeration!(SurveyTopic = SurveyTopic { Facts, Trial });

wrapper!(SurveyAnswer = Surveyed.answer);

one_of!(SurveyAnswer = surveyed::Answer {
    Facts(facts) = Facts,
    Trial(trial) = Trial,
    Failed[reason] = Failed,
});

message!(
    MachineFacts = MachineFacts {
        data,
        fingerprint,
        labels,
        processor,
        gpu_memory,
        n_cores,
        core_pool
    }
);

message!(
    DataFacts = ImageFacts {
        n_samples,
        n_classes,
        side,
        n_tiles,
        n_annotated,
        has_strips,
        held_out
    }
);

one_of!(HeldOut = image_facts::HeldOut {
    None {} = NoLabels: NoLabels,
    Apart(n) = Apart,
    BesideValidation(n) = BesideValidation,
    WithinData {} = WithinData: WithinData,
    PartOfData(n) = PartOfData,
    OnlyApart(n) = OnlyApart,
});

enumeration!(
    Processor = Processor {
        Cpu,
        CpuWithBfloat16,
        Gpu,
        GpuWithFloat16,
        GpuWithBfloat16
    }
);

message!(
    Trial = Trial {
        images_per_second,
        notes
    }
);

message!(
    DataNotes = DataNotes {
        classes,
        caveats,
        warnings
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_answer_survives_the_wire() {
        let facts = |held_out, processor| {
            SurveyAnswer::Facts(MachineFacts {
                data: DataFacts {
                    n_samples: 1328,
                    n_classes: 10,
                    side: Some(96),
                    n_tiles: Some(2656),
                    n_annotated: 20,
                    has_strips: true,
                    held_out,
                },
                fingerprint: "f".into(),
                labels: "/data/val".into(),
                processor,
                n_cores: 8,
                gpu_memory: Some(16 << 30),
                core_pool: "boot 0-7".into(),
            })
        };
        let notes = DataNotes {
            classes: Some("cat, dog".into()),
            caveats: vec!["a".into()],
            warnings: vec!["b".into()],
        };

        for answer in [
            facts(HeldOut::None, Processor::Cpu),
            facts(HeldOut::Apart(1), Processor::CpuWithBfloat16),
            facts(HeldOut::BesideValidation(4), Processor::Cpu),
            facts(HeldOut::WithinData, Processor::Gpu),
            facts(HeldOut::PartOfData(2), Processor::GpuWithFloat16),
            facts(HeldOut::OnlyApart(3), Processor::GpuWithBfloat16),
            SurveyAnswer::Trial(Trial {
                images_per_second: Some(2.5),
                notes,
            }),
            SurveyAnswer::Failed {
                reason: "gone".into(),
            },
        ] {
            let sent = wire::Surveyed::from(answer.clone());
            assert_eq!(SurveyAnswer::try_from(sent).unwrap(), answer);
        }
    }
}
