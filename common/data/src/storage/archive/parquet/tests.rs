//! Labels of parquet files, and damage anywhere in one. The tests of the commands have the files of `datasets`.

use std::sync::Arc;

use parquet::data_type::{ByteArrayType, Int64Type};
use parquet::file::metadata::KeyValue;
use parquet::file::properties::WriterProperties;
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::parser::parse_message_type;

use super::*;
use crate::fixtures::archives::Random;

fn table() -> Vec<u8> {
    let schema = parse_message_type("message rows { required binary image; required int64 label; }").unwrap();
    let about = r#"{"info": {"features": {"label": {"names": ["crane", "../a", "crane"]}}}}"#;
    let metadata = vec![KeyValue::new("huggingface".to_owned(), about.to_owned())];
    let properties = WriterProperties::builder()
        .set_key_value_metadata(Some(metadata))
        .build();
    let mut writer = SerializedFileWriter::new(Vec::new(), Arc::new(schema), Arc::new(properties)).unwrap();
    let mut group = writer.next_row_group().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    let images = ["a", "bb", "ccc", "dddd"].map(ByteArray::from);
    column
        .typed::<ByteArrayType>()
        .write_batch(&images, None, None)
        .unwrap();
    column.close().unwrap();
    let mut column = group.next_column().unwrap().unwrap();
    column
        .typed::<Int64Type>()
        .write_batch(&[2, 1, 0, -1], None, None)
        .unwrap();
    column.close().unwrap();
    group.close().unwrap();
    writer.into_inner().unwrap()
}

fn members(table: &[u8]) -> Result<Vec<Member>, Flaw> {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(table).unwrap();
    extract(
        &FileRange::whole(crate::storage::volume::DataFile::Disk(file)).unwrap(),
        "rows",
        None,
        tempfile::tempfile().unwrap(),
        &mut |_| {},
    )
    .map(|(members, _)| members)
}

#[test]
fn classes_get_distinct_names_that_folders_can_have() {
    let found: Vec<_> = members(&table())
        .unwrap()
        .into_iter()
        .map(|member| (member.size, member.content))
        .collect();
    let class = |name: &str| Content::Labelled(name.into());
    assert_eq!(
        found,
        [
            (1, class("crane (2)")),
            (2, class("_.._a")),
            (3, class("crane (0)")),
            (4, Content::File)
        ]
    );
}

#[test]
fn mutated_tables_are_read_or_refused() {
    let whole = table();
    let mutated = (0..1000).map(|seed| Random::new(seed).mutate(&whole));
    let n_refused = mutated.filter(|table| members(table).is_err()).count();
    assert!((300..1000).contains(&n_refused), "{n_refused}");
}

#[test]
fn a_deep_schema_is_refused_before_it_is_built() {
    let nested = |depth| {
        let groups = format!(
            "{}optional binary name (STRING);{}",
            "optional group g {".repeat(depth),
            "}".repeat(depth)
        );
        let schema =
            parse_message_type(&format!("message rows {{ {groups} required binary image; }}")).unwrap();
        let writer = SerializedFileWriter::new(Vec::new(), Arc::new(schema), Arc::default()).unwrap();
        members(&writer.into_inner().unwrap())
    };
    assert!(nested(62).is_ok());
    assert!(matches!(nested(63), Err(Flaw::Unsupported(problem)) if problem.contains("limit of 64")));
}
