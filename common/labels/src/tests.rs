//! Tables as pandas, R and spreadsheets save them, and those that allow two readings.

mod tools;

use super::*;

const CLEAN: &str = "filename,label\nIMG_1.jpg,polar bear\nIMG_2.jpg,fox\nIMG_3.jpg,polar bear\n";
const IMAGES: [&str; 3] = ["IMG_1.jpg", "IMG_2.jpg", "IMG_3.jpg"];

fn read(bytes: impl AsRef<[u8]>, images: &[&str], options: &TableOptions) -> Result<Labels, String> {
    let images: Vec<String> = images.iter().map(|name| (*name).to_owned()).collect();
    let (name, bytes) = ("t.csv", bytes.as_ref());
    parse(
        LabelFile { name, bytes, options },
        "flat",
        &images.iter().collect(),
    )
}

/// Returns the classes in the order of the images, if every label has an image.
fn classes(bytes: impl AsRef<[u8]>, images: &[&str]) -> Vec<String> {
    let shown = String::from_utf8_lossy(bytes.as_ref()).into_owned();
    let labels = read(bytes, images, &TableOptions::default());
    let labels = labels.unwrap_or_else(|error| panic!("{shown}: {error}"));
    assert!(labels.missing.is_empty(), "{shown}: {labels:?}");
    labels.classes.into_values().collect()
}

fn refusal(text: &str, images: &[&str]) -> String {
    read(text, images, &TableOptions::default()).unwrap_err()
}

/// Returns a table in which N stands for the number of the image, and C for its class.
fn table(head: &str, row: &str) -> String {
    let rows = ["polar bear", "fox", "polar bear"].into_iter().zip(1..);
    let rows = rows.map(|(class, n)| row.replace('N', &n.to_string()).replace('C', class) + "\n");
    format!("{head}\n{}", rows.collect::<String>())
}

#[test]
fn every_layout_gives_the_classes_of_the_clean_table() {
    let tables = [
        table(",filename,label", "N,IMG_N.jpg,C"),
        table("\"\",\"Datei\",\"Art\"", "\"N\",\"IMG_N.jpg\",\"C\""),
        table("File Name,Label,remark", "IMG_N.jpg,C,\"checked,\ntwice\""),
        table("label,filename", "C,IMG_N.jpg"),
        table("", "C;flat/IMG_N.jpg"),
        table("filename,label,,\n,,,", ",IMG_N.jpg,C,,").replacen("filename", ",filename", 1),
        table("path|class", "D:\\photos\\flat\\IMG_N.JPG|C"),
        table("sep=;\nBears, foxes; 2026\n\nfilename;label", "IMG_N ; \"C\""),
        table("id\tfilename\tsplit\tspecies", "N\tIMG_N.jpg\ttrain\tC"),
        table("", "IMG_N.jpg\tC\t0\t32\t44\t62"),
        format!("# labels\n{CLEAN}filename,label\nTotal,3\n"),
        CLEAN.replace('\n', "\r"),
        CLEAN.replacen("polar bear", "polar\u{a0}bear\u{200b} ", 1),
        CLEAN.replace("IMG_", "flat/IMG_") + "other/IMG_1.jpg,owl\n",
        "label\npolar bear\nfox\npolar bear\n".to_owned(),
    ];
    for table in tables {
        assert_eq!(
            classes(&table, &IMAGES),
            ["polar bear", "fox", "polar bear"],
            "{table}"
        );
    }
}

#[test]
fn every_encoding_gives_the_same_classes() {
    let text = CLEAN.replace("polar bear", "Eisbär");
    let utf_16 = |text: &str, bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(bytes).collect();
    let tables: [Vec<u8>; 4] = [
        text.replacen('ä', "a\u{308}", 1).into_bytes(),
        utf_16(&format!("\u{feff}{text}"), u16::to_le_bytes),
        utf_16(&format!("\u{feff}{text}"), u16::to_be_bytes),
        format!("\u{feff}{text}").into_bytes(),
    ];
    for table in tables {
        assert_eq!(classes(table, &IMAGES), ["Eisbär", "fox", "Eisbär"]);
    }
    let options = TableOptions {
        encoding: Some("windows-1251".to_owned()),
        ..TableOptions::default()
    };
    let labels = read(b"IMG_1.jpg,\xea\xee\xf2\n", &IMAGES, &options).unwrap();
    assert_eq!(labels.classes["IMG_1.jpg"], "кот");
}

#[test]
fn another_encoding_is_refused_with_its_line_and_the_option_that_reads_it() {
    let text = "file,class\r\nIMG_1.jpg,Eisbär\r\n";
    let in_1252 = Vec::from_iter(text.chars().map(|c| c as u8));
    let in_utf_16 = Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    for (table, line, encoding) in [(in_1252, 2, "windows-1252"), (in_utf_16, 1, "utf-16")] {
        let refusal = read(&table, &IMAGES, &TableOptions::default()).unwrap_err();
        assert!(refusal.starts_with(&format!("line {line} of")), "{refusal}");
        assert!(refusal.ends_with(&format!("--encoding {encoding}")), "{refusal}");

        let options = TableOptions {
            encoding: Some(encoding.to_owned()),
            ..TableOptions::default()
        };
        assert_eq!(
            read(&table, &IMAGES, &options).unwrap().classes["IMG_1.jpg"],
            "Eisbär"
        );
    }
}

#[test]
fn row_numbers_are_not_taken_for_the_numbers_of_images() {
    let images = ["000.png", "001.png", "002.png"];
    assert_eq!(
        classes(",id,label\n0,2,c\n1,0,a\n2,1,b\n", &images),
        ["a", "b", "c"]
    );
    assert_eq!(classes("label,id\n0,2\n1,0\n2,1\n", &images), ["1", "2", "0"]);
    let refusal = refusal("0,2,c\n1,0,a\n2,1,b\n", &images);
    assert!(refusal.contains("--image-column"), "{refusal}");
}

#[test]
fn two_readings_are_refused_with_the_line_as_typed_until_an_option_decides() {
    let text = table("file,kind,colour", "IMG_N.jpg,C,white");
    let expected = "line 1 of t.csv does not say which column has the classes: \"file,kind,colour\"; give \
                    --class-column a header, or a number from 1 to 3";
    assert_eq!(refusal(&text, &IMAGES), expected);
    for (column, class) in [("Kind", "fox"), ("3", "white")] {
        let options = TableOptions {
            class_column: Some(column.to_owned()),
            ..TableOptions::default()
        };
        assert_eq!(
            read(&text, &IMAGES, &options).unwrap().classes["IMG_2.jpg"],
            class
        );
    }
    for (text, expected) in [
        (
            CLEAN.replace("fox", "fox, red"),
            "line 3 of t.csv has more cells than the header: \"IMG_2.jpg,fox, red\"",
        ),
        (
            CLEAN.replace("IMG_2.jpg,fox", "\n\nIMG_2.jpg,..,"),
            "line 5 of t.csv is not a label: \"IMG_2.jpg,..,\"",
        ),
        (
            CLEAN.replace("fox", "\"fox"),
            "line 3 of t.csv has a quote that is not closed",
        ),
        (
            CLEAN.replace("fox", "a_b").replace("polar bear", "a/b"),
            "would share the folder a_b",
        ),
        ("filename,label\n".to_owned(), "are empty"),
        ("PK\x03\x04".to_owned(), "save the table as CSV"),
    ] {
        let refusal = refusal(&text, &IMAGES);
        assert!(refusal.contains(expected), "{refusal}");
    }
}

#[test]
fn what_is_changed_or_doubtful_is_noted() {
    let text = "IMG_1.jpg,shirt/top\nIMG_2.jpg,Fox\nIMG_3.jpg,fox\nIMG_4.jpg,fox\n";
    let labels = read(text, &IMAGES, &TableOptions::default()).unwrap();
    assert_eq!(labels.classes["IMG_1.jpg"], "shirt_top");
    assert_eq!(Vec::from_iter(labels.missing), ["IMG_4"]);
    let notes = labels.notes.join("\n");
    assert!(
        notes.contains("\"Fox\" and \"fox\" are taken as two classes"),
        "{notes}"
    );
    assert!(
        notes.contains("the class shirt/top has the folder shirt_top"),
        "{notes}"
    );
}

#[test]
fn a_column_per_class_keeps_every_class() {
    let n = 1_100;
    let header = (0..n).map(|class| format!("species{class}")).join(",");
    let row = |image, own| {
        format!(
            "{image},{}\n",
            (0..n).map(|class| u8::from(class == own)).join(",")
        )
    };
    let text = format!("file,{header}\n{}{}", row("0.jpg", 0), row("1.jpg", n - 1));
    assert_eq!(classes(text, &["0.jpg", "1.jpg"]), ["species0", "species1099"]);
}

#[test]
fn tables_beyond_the_limits_are_refused() {
    let objects = (0..2_000)
        .map(|n| format!("{{\"IMG_{n}.jpg\": \"cat\"}}"))
        .join(",");
    let one_long_row = format!(
        "{}IMG_1.jpg{}",
        "IMG_2.jpg,fox\n".repeat(2_000),
        ",a".repeat(2_000)
    );
    for (text, words) in [
        (format!("[{objects}]"), "2000 columns or keys"),
        (one_long_row, "2001 columns or keys"),
        (format!("IMG_1.jpg{}", ",a".repeat(1 << 16)), "limit of 65536"),
    ] {
        let said = refusal(&text, &IMAGES);
        assert!(said.contains(words), "{said}");
    }
}

#[test]
fn namesakes_are_told_apart_by_their_last_folders() {
    let images = ["0.jpg", "a/rgb/0.jpg", "b/rgb/0.jpg", "b/0.jpg", "c/b/0.jpg"].map(str::to_owned);
    let names = ImageNames::of("flat", &images.iter().collect());
    for (cell, expected) in [
        ("0.jpg", Some("0.jpg")),
        ("/data/flat/0.jpg", Some("0.jpg")),
        ("/data/b/rgb/0.jpg", Some("b/rgb/0.jpg")),
        ("a\\rgb\\0.png", Some("a/rgb/0.jpg")),
        ("b/0.jpg", Some("b/0.jpg")),
        ("c/b/0.jpg", Some("c/b/0.jpg")),
        ("rgb/0.jpg", None),
    ] {
        assert_eq!(names.find(cell).image(), expected, "{cell}");
    }
}

#[test]
fn half_a_split_and_measurements_are_refused_until_an_option_settles_them() {
    let split = "file,label,split\nIMG_1.jpg,a,train\nIMG_2.jpg,b,test\nIMG_3.jpg,a,\n";
    let weights = "file,kg\nIMG_1.jpg,1.5\nIMG_2.jpg,2.5\nIMG_3.jpg,3.5\n";
    let options = TableOptions {
        class_column: Some("2".to_owned()),
        ignores_split: true,
        ..TableOptions::default()
    };
    for (text, option) in [(split, "--ignore-split"), (weights, "--class-column")] {
        assert!(refusal(text, &IMAGES).contains(option));
        assert_eq!(read(text, &IMAGES, &options).unwrap().classes.len(), 3);
    }
}
