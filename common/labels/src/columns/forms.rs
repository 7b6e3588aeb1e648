//! The forms in which a table gives classes and parts: one column of classes or one for each, and a split.

use itertools::Itertools;

use super::super::parts::{Split, flag, may_split, mostly_names_parts};
use super::{Body, is_class_title};

impl<'a> Body<'a> {
    /// Returns the one column of classes, which the user may have `named`.
    pub(super) fn single(
        &self,
        image: usize,
        named: Option<usize>,
        notes: &mut Vec<String>,
    ) -> Result<usize, String> {
        let class = named.map_or_else(|| self.class_column(image), Ok)?;
        if class == image {
            return Err(self.ambiguous(
                "needs one column for images and another for classes",
                "--class-column",
            ));
        }

        if let Some(header) = self.header
            && let Some(long) = self
                .rows
                .iter()
                .find(|row| row.fields.len() > header.fields.len())
            && class + 1 >= header.fields.len()
            && named.is_none()
        {
            let advice =
                "put a class that contains the separator in quotes, or choose a column with --class-column";
            return Err(long.refuse("has more cells than the header", advice));
        }

        if self.others(image).len() > 1 {
            let [image, class] = [image, class].map(|column| self.title(column));
            notes.push(format!(
                "the images are those of column {image}, the classes those of column {class}"
            ));
        }
        Ok(class)
    }

    /// A table's only other column holds its classes, even if one is called `train`.
    pub(super) fn find_split(&self, image: usize, class: Option<usize>) -> Option<Split> {
        let others = self.others(image);
        let is_free = |column: &&usize| Some(**column) != class && !is_class_title(self.header_of(**column));
        let mut free = others.iter().filter(is_free).filter(|_| others.len() > 1);
        free.find_map(|column| Split::of(*column, self.header_of(*column), &self.rows))
    }

    /// Returns the other columns with their headers, if there are several and all say only yes or no.
    pub(super) fn one_hot(&self, image: usize) -> Option<Vec<(usize, &'a str)>> {
        let header = self.header?;
        let columns = self
            .others(image)
            .into_iter()
            .map(|column| (column, header.field(column)))
            .collect_vec();

        let is_class = |(column, title): &(usize, &str)| {
            let are_flags = self.rows.iter().all(|row| flag(row.field(*column)).is_some());
            are_flags && !title.is_empty() && !is_class_title(title)
        };
        (columns.len() > 1 && columns.iter().all(is_class)).then_some(columns)
    }

    pub(super) fn one_of_many(&self, image: usize, class: usize) -> Option<String> {
        self.one_hot(image)?;
        Some(format!(
            "the table has a column for each class, but the classes are the values of column {}; without --class-column, its headers are",
            self.title(class)
        ))
    }

    /// Returns a warning about a column such as one of folds. Refuses one that holds out some images, but names no part for others.
    pub(super) fn unread_split(&self, image: usize, class: usize) -> Result<Option<String>, String> {
        let mut others = self.others(image).into_iter().filter(|_| self.split.is_none());
        let Some(column) =
            others.find(|column| *column != class && may_split(*column, self.header_of(*column), &self.rows))
        else {
            return Ok(None);
        };

        let title = self.title(column);
        let advice = "to keep the parts apart, write train, val or test into each of its cells";
        if mostly_names_parts(column, &self.rows) && Split::of(column, "", &self.rows).is_none() {
            let problem = format!("has the column {title}, which splits only some of the images");
            return Err(self
                .example
                .refuse(&problem, &format!("{advice}, or add --ignore-split")));
        }
        Ok(Some(format!(
            "column {title} may split the images, but all are arranged together; {advice}"
        )))
    }

    pub(super) fn header_of(&self, column: usize) -> &'a str {
        self.header.map_or("", |header| header.field(column))
    }
}
