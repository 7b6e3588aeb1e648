//! Gathers all that a report shows of images and features. What cannot be found becomes a warning of the run.

use m2t_run_files::DataLocation;

use super::ReportOptions;
use super::encoders::{self, Compared, MaskRows, Wanted};
use super::feature_map::{self, FeatureView};
use super::features::FeatureTable;
use super::images::RunImages;
use super::run::RunReport;
use super::views::ViewRows;

#[derive(Default)]
pub(super) struct Pictures {
    pub(super) views: Vec<ViewRows>,
    pub(super) masks: Vec<MaskRows>,
    pub(super) features: Vec<FeatureView>,
}

impl Pictures {
    /// Refuses `--data` that cannot be read, and `--features` that do not match them.
    pub(super) fn add(&mut self, run: &mut RunReport, options: &ReportOptions) -> anyhow::Result<()> {
        let given = options.features.as_deref().map(FeatureTable::read).transpose()?;
        let images = find_images(run, options)?;
        let shown = images.as_ref().filter(|_| !options.no_pictures);
        self.views
            .extend(shown.map(|images| ViewRows::of(&run.name, images)));

        if let Some(images) = shown.filter(|images| images.recipe.run.evaluate_masks) {
            match MaskRows::of(run, images) {
                Ok(rows) => self.masks.push(rows),
                Err(error) => run
                    .warnings
                    .add(format!("Predicted masks are missing: {error:#}.")),
            }
        }

        let compared = match (given, &images) {
            (Some(end), _) => {
                // The features may be of any images, so only --data says which they are.
                let named = shown.filter(|_| !options.data.is_empty());
                let samples = named
                    .map(|images| feature_map::samples(&end, &images.index))
                    .transpose()?;
                Compared {
                    samples: samples.unwrap_or_default(),
                    end,
                    step: None,
                    start: None,
                    patches: Vec::new(),
                }
            }
            (None, Some(images)) => {
                let wanted = shown.map_or(Wanted::End, |_| Wanted::StartAndEnd);
                match encoders::compare(run, images, wanted) {
                    Ok(compared) => compared,
                    // The error may name files.
                    Err(error) if shown.is_none() => {
                        m2t_program::log::write_stderr(&format!("m2t: {}: {error:#}", run.name));
                        run.warnings.add("Features are missing.");
                        return Ok(());
                    }
                    Err(error) => {
                        run.warnings
                            .add(format!("Features and neighbours are missing: {error:#}."));
                        return Ok(());
                    }
                }
            }
            (None, None) => return Ok(()),
        };

        self.features.push(FeatureView::of(&run.name, compared, shown));
        Ok(())
    }
}

/// Returns the images of `--data`, or else the run's own if pictures are wanted.
fn find_images(run: &mut RunReport, options: &ReportOptions) -> anyhow::Result<Option<RunImages>> {
    let named = m2t_data::data_paths::join_any(&options.data);
    let in_file = || run.recipe.as_ref()?.recipe.clone();
    let recipe = m2t_run_files::checkpoint_recipe(&run.folder).or_else(in_file);
    let is_linear = recipe
        .as_ref()
        .is_some_and(|recipe| recipe.training.linear.is_some());
    if named.is_none() && (!options.pictures || is_linear) {
        return Ok(None);
    }

    // The arms are ordered: a missing recipe or a linear head rules out pictures, wherever the images are.
    let problem = match (recipe, named, DataLocation::of(&run.folder)) {
        (None, ..) => "the run has no recipe that says how to read them".to_owned(),
        _ if is_linear => "the run trains a linear head; report the run of its encoder".to_owned(),
        (Some(recipe), Some(data), _) => return Ok(Some(RunImages::open(run, recipe, &data)?)),
        (Some(_), None, None) => {
            "the run does not say where its images are; name them with --data".to_owned()
        }
        (Some(recipe), None, Some(DataLocation { path })) => match RunImages::open(run, recipe, &path) {
            Ok(images) => {
                if !images.are_own && run.n_steps > 0 {
                    let path = path.display();
                    run.warnings.add(format!(
                        "The pictures are of {path}, which has changed since the run."
                    ));
                }
                return Ok(Some(images));
            }
            Err(error) => format!("{error}; name the images with --data"),
        },
    };
    run.warnings.add(format!("Pictures are missing: {problem}."));
    Ok(None)
}
