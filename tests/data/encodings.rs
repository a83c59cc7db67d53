//! Tests how text that isn't UTF-8 is read, refused or named.

use std::{
    fs,
    io::{self, Cursor, Read},
    sync::mpsc,
};

use encoding_rs::{Encoding, SHIFT_JIS, WINDOWS_1250, WINDOWS_1252};
use tina_config::BadRows;
use tina_data::{Repairs, RowFormat, read_examples, utf8, utf8_noting};
use tina_run::examples::options_named;

use crate::fixtures::Bench;

fn encoded(label: &str, text: &str) -> Vec<u8> {
    let (bytes, _, is_lossy) = Encoding::for_label(label.as_bytes()).unwrap().encode(text);
    assert!(!is_lossy, "{text}");
    bytes.into_owned()
}

fn decoded(bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut read = Vec::new();
    utf8(Cursor::new(bytes.to_vec()))?.read_to_end(&mut read)?;
    Ok(read)
}

/// Reads rows of a question and an answer between tabs, and returns the questions.
fn questions(rows: &[u8], format: &RowFormat) -> Result<Vec<String>, String> {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("a.tsv");
    fs::write(&path, [b"question\tanswer\n", rows].concat()).unwrap();
    let read = read_examples(
        &path.to_str().unwrap().parse().unwrap(),
        format,
        BadRows::Fail,
    );
    let examples = read
        .map_err(|error| {
            format!(
                "{error}: {:?}",
                std::error::Error::source(&error).map(ToString::to_string)
            )
        })?
        .examples;
    Ok(examples
        .into_iter()
        .map(|example| example.question)
        .collect())
}

fn question(label: &str, text: &str, format: &RowFormat) -> Result<String, String> {
    Ok(questions(&encoded(label, &format!("{text}\t1\n")), format)?.remove(0))
}

#[test]
fn a_legacy_encoding_is_read_and_noted_and_damaged_text_is_left_to_be_refused() {
    let (sender, receiver) = mpsc::channel();
    // The last byte of the first chunk and the first byte of the second would form valid UTF-8.
    let parts = [&b"caf\xe9, \x80 5, \x84Spa\xdf"[..], b"\x93\n"];
    let on_guess = move |guess| sender.send(format!("{guess}")).unwrap();
    let text = io::read_to_string(utf8_noting(parts[0].chain(parts[1]), on_guess).unwrap());
    assert_eq!(text.unwrap(), "café, € 5, „Spaß“\n");
    let notes = Vec::from_iter(receiver);
    assert_eq!(notes.len(), 1);
    for words in ["windows-1252", "\"„Spaß“\"", "data.encoding"] {
        assert!(notes[0].contains(words), "{notes:?}");
    }

    let damaged = b"caf\xc3\xa9, na\xc3\xafve, caf\xc3";
    let dos = b"B\x81ro";
    for unknown in [&damaged[..], dos, b"PK\0\xff"] {
        assert_eq!(decoded(unknown).unwrap(), unknown, "{unknown:?}");
    }
}

#[test]
fn files_are_read_in_the_encoding_that_their_programs_have_saved() {
    let mut misses = Vec::new();
    for (label, text) in [
        ("windows-1250", "Kolik je hodin? Příliš žluťoučký kůň úpěl."),
        (
            "windows-1250",
            "Czy mogę zapłacić kartą? Dziękuję, proszę pana.",
        ),
        (
            "windows-1250",
            "Koľko to stojí? Ďakujem veľmi pekne za odpoveď.",
        ),
        ("shift_jis", "ラーメンのテスト、カタカナ"),
        ("shift_jis", "computer コンピューター table テーブル"),
        ("windows-1252", &"It costs £5. ".repeat(200)),
        ("windows-1252", "It’s a naïve “plan”."),
        ("windows-1252", "What is 12 ÷ 4 × 3? Round to ±0.5°."),
        ("windows-1252", "naïve"),
        ("windows-1252", "Ø 5 mm"),
        (
            "windows-1252",
            "£5, £6, £7 or £8 at Zoë’s café in São Paulo, señor",
        ),
        (
            "iso-8859-2",
            "Gdzie jest najbliższy sklep? Chciałbym kupić książkę.",
        ),
        ("windows-1251", "Сколько будет два плюс два?"),
        ("windows-1253", "Πόσο κάνει δύο και δύο;"),
        (
            "windows-1254",
            "Bugün hava nasıl? Teşekkür ederim, sağ olun.",
        ),
        ("shift_jis", "今日はいい天気ですね。"),
        ("gbk", "今天天气怎么样？我们去公园吧。"),
        ("euc-kr", "오늘 날씨가 어떻습니까?"),
        ("windows-1252", "Größe für Müller?"),
        ("windows-1252", "Où est la crème brûlée?"),
        ("windows-1252", "¿Cuántos años tiene el niño?"),
        ("windows-1252", "Não há informações."),
        ("windows-1252", "Hvor er blåbærsyltetøyet?"),
        ("windows-1252", "Perché è così?"),
        ("windows-1252", "It’s “fine” – isn’t it…"),
        ("windows-1252", "It costs £5."),
        ("windows-1252", "It costs 5 €."),
        ("windows-1252", "Add ½ cup at 20 °C."),
        ("windows-1252", "The area is 5 m², ±1."),
        ("windows-1252", "A naïve café."),
        ("windows-1252", "10 µg, 3 × 4, ¥500"),
    ] {
        let file = format!("question,answer\n{text},1\n");
        let found = String::from_utf8_lossy_owned(decoded(&encoded(label, &file)).unwrap());
        if found != file {
            misses.push(found);
        }
        // A dataset is refused where the stream above falls back on the encoding of Windows.
        let is_ambiguous = ["naïve", "A naïve café."].contains(&text) || text.starts_with("Koľko");
        match question(label, text, &RowFormat::default()) {
            Ok(found) if found == text => {}
            Err(error) if is_ambiguous && error.contains("data.encoding") => {}
            other => misses.push(format!("{text}: {other:?}")),
        }
    }
    assert!(misses.is_empty(), "{misses:#?}");
}

#[test]
fn the_guess_sees_all_letters_and_characters_may_span_blocks() {
    let block = 1 << 20;
    let czech = format!("{}é\nPříliš žluťoučký kůň\n", "a".repeat(block - 2));
    let japanese = format!("a{}", "今日はいい天気ですね。".repeat(block / 8));
    for (encoding, text) in [(WINDOWS_1250, czech), (SHIFT_JIS, japanese)] {
        let read = decoded(&encoding.encode(&text).0).unwrap();
        assert!(read == text.as_bytes(), "{}", encoding.name());
    }
}

#[test]
fn a_stored_run_keeps_windows_1252() {
    let format = RowFormat {
        options: options_named("verbatim"),
        ..RowFormat::default()
    };
    let read = question("windows-1250", "Příliš žlutý kůň", &format);
    assert_eq!(read.unwrap(), "Pøíliš žlutý kùò");
}

/// Returns one byte at a time.
struct Trickle(Cursor<Vec<u8>>);

impl Read for Trickle {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let length = out.len().min(1);
        self.0.read(&mut out[..length])
    }
}

#[test]
fn text_is_the_same_in_every_encoding_however_little_a_read_returns() {
    let text = "{\"a\": \"π 😀\"}\n";
    let units = || text.encode_utf16();
    let little: Vec<u8> = units().flat_map(u16::to_le_bytes).collect();
    let big: Vec<u8> = units().flat_map(u16::to_be_bytes).collect();
    for (mark, bytes) in [
        (&b""[..], text.as_bytes()),
        (b"\xef\xbb\xbf", text.as_bytes()),
        (b"\xff\xfe", &little),
        (b"\xfe\xff", &big),
        (b"", &little),
        (b"", &big),
    ] {
        let all = [mark, bytes].concat();
        assert_eq!(decoded(&all).unwrap(), text.as_bytes(), "{:?}", &all[..4]);
        let trickled = utf8(Trickle(Cursor::new(all))).and_then(io::read_to_string);
        assert_eq!(trickled.unwrap(), text);
    }
    for short in ["", "a", "ab"] {
        assert_eq!(decoded(short.as_bytes()).unwrap(), short.as_bytes());
    }
    let broken = decoded(b"\xff\xfe\x00\xd8a\0").unwrap_err().to_string();
    assert!(broken.contains("UTF-16"), "{broken}");
}

#[test]
fn a_dataset_with_few_letters_is_refused_only_if_a_word_has_two_readings() {
    for (label, text) in [
        ("windows-1250", "Małgosia"),
        ("windows-1250", "pięć"),
        ("windows-1252", "el niño"),
        ("windows-1254", "hava nasıl"),
        ("windows-1251", "да"),
        ("gbk", "是"),
    ] {
        let error = question(label, text, &RowFormat::default()).unwrap_err();
        assert!(error.contains("data.encoding"), "{error}");
        let named = RowFormat {
            repairs: Repairs::NONE.with_encoding(Some(label)).unwrap(),
            ..RowFormat::default()
        };
        assert_eq!(question(label, text, &named).unwrap(), text);
    }
    for text in ["café", "Müller", "£5 or 6 €", "It’s 20 °C", "5 m²", "“a”"] {
        let read = question("windows-1252", text, &RowFormat::default());
        assert_eq!(read.unwrap(), text);
    }
}

#[test]
fn a_stray_byte_is_reported_with_its_line_and_garbles_no_other_wherever_it_is() {
    let ascii = format!("{}\t1\n", "a".repeat(999)).repeat(1_100);
    let (stray, valid) = (&b"caf\xe9\t1\n"[..], "Größe für\t1\n".repeat(9));
    for (parts, line) in [
        ([stray, ascii.as_bytes(), valid.as_bytes()], 2),
        ([valid.as_bytes(), ascii.as_bytes(), stray], 1_111),
    ] {
        let error = questions(&parts.concat(), &RowFormat::default()).unwrap_err();
        let expected = format!("a.tsv:{line}: not UTF-8 text (byte 0xe9)");
        assert!(
            error.contains(&expected) && error.contains("CSV UTF-8"),
            "{error}"
        );
    }
}

#[test]
fn a_concatenated_file_gets_a_warning_with_both_readings() {
    let western = "Größe für Müller\t1\n".repeat(9);
    let rows = [&WINDOWS_1252.encode(&western).0, "Zoë\t1\n".as_bytes()].concat();
    let (sender, receiver) = mpsc::channel();
    let on_guess = move |guess| sender.send(format!("{guess}")).unwrap();
    let text = io::read_to_string(utf8_noting(Cursor::new(rows), on_guess).unwrap()).unwrap();
    assert!(text.starts_with(&western), "{text}");
    let note = receiver.recv().unwrap();
    assert!(
        note.contains("\"ZoÃ«\" would be \"Zoë\" in UTF-8"),
        "{note}"
    );
}

fn named(label: &str) -> RowFormat {
    RowFormat {
        repairs: Repairs::NONE.with_encoding(Some(label)).unwrap(),
        ..RowFormat::default()
    }
}

#[test]
fn a_line_that_is_utf8_by_chance_has_the_encoding_of_its_file() {
    let rows = |label, lines: &[&str]| encoded(label, &(lines.join("\t1\n") + "\t1\n"));
    for (label, lines) in [
        ("windows-1251", ["Ні", "Що це таке?", "Це книжка"]),
        (
            "windows-1250",
            [
                "SPÓŁKA",
                "Czy mogę zapłacić kartą?",
                "Dziękuję, proszę pana",
            ],
        ),
    ] {
        for format in [named(label), RowFormat::default()] {
            assert_eq!(questions(&rows(label, &lines), &format).unwrap(), lines);
        }
    }

    let long = "a".repeat(1 << 20);
    let lines = ["Ні", "Ні", "Ні", "Ні", &long, "Так"];
    let format = named("windows-1251");
    assert!(questions(&rows("windows-1251", &lines), &format).unwrap() == lines);
    assert_eq!(question("utf-8", "Ні", &format).unwrap(), "Ні");
}

#[test]
fn symbols_of_windows_1252_need_no_setting_but_hide_no_polish_name() {
    let stored = RowFormat {
        options: options_named("unambiguous"),
        ..RowFormat::default()
    };
    for text in [
        "Volume in m³ at 20 °C ±1, half is ½ and £5",
        "It’s “fine” – revenue (£m)",
        "It’s a naïve “plan”.",
    ] {
        for format in [&RowFormat::default(), &stored] {
            assert_eq!(question("windows-1252", text, format).unwrap(), text);
        }
    }

    let polish = "„Małgosia” – tak";
    let error = question("windows-1250", polish, &RowFormat::default()).unwrap_err();
    assert!(error.contains("data.encoding"), "{error}");
    assert_eq!(
        question("windows-1250", polish, &stored).unwrap(),
        "„Ma³gosia” – tak"
    );
}

#[test]
fn init_writes_the_encoding_that_it_has_detected_or_was_told() {
    let bench = Bench::new();
    let init = |name: &str, flags: &[&str]| {
        let rows = String::from_iter((0..20).map(|n| format!("Is {name} {n}?,{}\n", n % 2)));
        let table = encoded("windows-1250", &format!("question,answer\n{rows}"));
        fs::write(bench.path("a.csv"), table).unwrap();
        let ended =
            bench.run(&[&["init", "a.csv", "--model=model", "--overwrite"], flags].concat());
        let config = fs::read_to_string(bench.path("a.toml")).unwrap_or_default();
        (ended.stdout + &ended.stderr, config)
    };

    let (said, config) = init("Małgosia", &[]);
    for words in [
        "\"Ma³gosia\"",
        "\"Małgosia\"",
        "data.encoding",
        "--encoding",
    ] {
        assert!(said.contains(words) && config.is_empty(), "{words}: {said}");
    }
    let (said, config) = init("Małgosia", &["--encoding=cp1250"]);
    assert!(
        config.contains("\nencoding = \"cp1250\"\n") && said.contains("Wrote a.toml"),
        "{said}"
    );
    let (said, config) = init("příliš žluťoučký kůň", &[]);
    assert!(config.contains("\nencoding = \"windows-1250\"\n"), "{said}");
    assert!(
        said.contains("read as windows-1250, as in \"žluťoučký\""),
        "{said}"
    );
}
