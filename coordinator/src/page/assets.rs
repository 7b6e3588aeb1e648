//! Files of the page, compiled into the program: no build step, no framework, no external resources.

use axum::extract::Path;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse};
use m2t_run_files::charts;

use super::{Answer, App, refuse};

const INDEX: &str = include_str!("assets/index.html");
/// Placeholder for the page's token.
const TOKEN: &str = "{{token}}";

const SCRIPT: &str = "text/javascript; charset=utf-8";
const STYLE: &str = "text/css; charset=utf-8";

/// Name, content type and content of each file.
const FILES: &[(&str, &str, &str)] = &[
    ("page.css", STYLE, charts::STYLE),
    ("page.js", SCRIPT, include_str!("assets/page.js")),
    ("source.js", SCRIPT, include_str!("assets/source.js")),
    ("words.js", SCRIPT, charts::WORDS),
    ("elements.js", SCRIPT, charts::ELEMENTS),
    ("chart.js", SCRIPT, charts::CHART),
    ("list.js", SCRIPT, charts::LIST_SCRIPT),
    ("charts.js", SCRIPT, include_str!("assets/charts.js")),
    ("questions.js", SCRIPT, include_str!("assets/questions.js")),
    ("fleet.js", SCRIPT, include_str!("assets/fleet.js")),
    ("timeline.js", SCRIPT, include_str!("assets/timeline.js")),
    ("tables.js", SCRIPT, include_str!("assets/tables.js")),
    ("orders.js", SCRIPT, include_str!("assets/orders.js")),
    ("session.js", SCRIPT, include_str!("assets/session.js")),
];

/// Returns the page, with its token if it may send commands.
pub(super) async fn index(app: App) -> Html<String> {
    Html(INDEX.replace(TOKEN, app.guard.token().unwrap_or_default()))
}

pub(super) async fn asset(Path(name): Path<String>) -> Answer<impl IntoResponse> {
    let missing = || refuse(StatusCode::NOT_FOUND, format!("the page has no file {name:?}"));
    let (_, kind, content) = FILES
        .iter()
        .find(|(known, ..)| *known == name)
        .ok_or_else(missing)?;
    Ok(([(header::CONTENT_TYPE, *kind)], *content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_asks_for_nothing_that_is_not_here_and_runs_nothing_inline() {
        let mut n_asked = 0;
        for text in [INDEX]
            .into_iter()
            .chain(FILES.iter().map(|(.., content)| *content))
        {
            for marker in ["\"/assets/", "from \"./"] {
                for (at, _) in text.match_indices(marker) {
                    let name = text[at + marker.len()..].split('"').next().unwrap();
                    assert!(FILES.iter().any(|(known, ..)| *known == name), "{name}");
                    n_asked += 1;
                }
            }
            assert!(
                !text.contains("https://"),
                "the page must not load external resources"
            );
        }
        assert!(n_asked >= FILES.len(), "only {n_asked} files are referenced");
        assert_eq!(INDEX.matches(TOKEN).count(), 1);
        for inline in ["<style", "style=", "onclick", "<script>"] {
            assert!(
                !INDEX.contains(inline),
                "{inline} is refused by the page's own policy"
            );
        }
    }
}
