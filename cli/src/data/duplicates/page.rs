//! The pairs of duplicates side by side, as one HTML file without scripts or external resources.

use std::fmt::Write;

use m2t_data::decode::DecodeRules;
use m2t_data::loader::whole_pictures;
use m2t_data::thumbnail;

use super::{Kind, Listing, Place, Row};

/// The most pairs of each kind that the page shows.
const MAX_PAIRS: usize = 300;
/// The longer side of a picture.
const PIXELS: u16 = 224;

pub(super) fn html(listing: &Listing<'_>, rules: DecodeRules) -> anyhow::Result<String> {
    let mut body = String::new();
    for sentence in listing.sentences() {
        writeln!(body, "<p>{}</p>", escaped(&sentence))?;
    }

    for (kind, title) in [
        (Kind::Leak, "Leaks between splits"),
        (Kind::Duplicate, "Duplicates within a split"),
    ] {
        let mut rows = Vec::from_iter(listing.pairs.iter().filter(|row| row.kind == kind));
        if rows.is_empty() {
            continue;
        }
        rows.sort_by(|one, other| {
            one.similarity
                .unwrap_or(1.0)
                .total_cmp(&other.similarity.unwrap_or(1.0))
        });

        let order = match rows.len() {
            ..=MAX_PAIRS => "The least similar pairs come first.".to_owned(),
            n => format!("These are the {MAX_PAIRS} least similar of {n} pairs. The table lists all."),
        };
        writeln!(body, "<h2>{title}</h2><p>{order}</p><section>")?;
        for row in rows.into_iter().take(MAX_PAIRS) {
            body += &card(row, rules)?;
        }
        body += "</section>\n";
    }
    Ok(include_str!("page.html").replace("{{body}}", &body))
}

fn card(row: &Row<'_>, rules: DecodeRules) -> anyhow::Result<String> {
    let how = if row.similarity.is_some() {
        "similarity"
    } else {
        "matched"
    };
    let classes = if row.classes_differ {
        " · <mark>classes differ</mark>"
    } else {
        ""
    };
    Ok(format!(
        "<article><h3>group {} · {how} {}{classes}</h3>{}{}</article>\n",
        row.group,
        row.evidence(),
        figure(row.images[0], rules)?,
        figure(row.images[1], rules)?
    ))
}

fn figure(place: Place<'_>, rules: DecodeRules) -> anyhow::Result<String> {
    let name = escaped(&place.name());
    let Some(picture) = whole_pictures(place.index, &[place.sample], rules)?.remove(0) else {
        return Ok(format!(
            "<figure><figcaption>{name}<br>cannot be decoded</figcaption></figure>"
        ));
    };

    Ok(format!(
        r#"<figure><img src="{}" alt=""><figcaption>{name}<br>{} × {}</figcaption></figure>"#,
        thumbnail::address_of_whole(&picture, PIXELS),
        picture.width,
        picture.height
    ))
}

/// Escapes the text of an element.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
