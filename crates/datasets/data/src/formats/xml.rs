//! Reads XML. The outermost element that repeats is a row, and its attributes and children are the
//! row's fields.

mod tags;

use std::{
    collections::{HashMap, HashSet},
    io::Read as _,
};

use encoding_rs::{Encoding, UTF_8};
use roxmltree::{Document, Node, ParsingOptions};
use serde_json::{Value, json};
use tina_config::Repair;

use self::tags::{depth, with_line_breaks};
use super::{reading::FileReading, text::Text};
use crate::{
    DataError, Repairs,
    rows::{RawRow, Row, Rows},
};

/// The deepest nesting of elements. Parsing and conversion recurse, so it has to be bounded.
const MAX_DEPTH: usize = 64;
/// Attributes that give the type of an inline element, as in `<ENAMEX TYPE="PERSON">`.
const TYPE_ATTRIBUTES: [&str; 4] = ["type", "label", "class", "category"];

/// What the conversion of an element needs to know of the whole document.
struct Conversion<'a> {
    /// The names of a parent and of a child that occurs several times in some such parent. Such a child
    /// is a list everywhere, so that a field has the same type in all rows.
    lists: HashSet<(&'a str, &'a str)>,
    repairs: Repairs,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum XmlError {
    #[error(
        "the elements are nested more than {MAX_DEPTH} deep; close each one, or convert the file to \
         JSON lines"
    )]
    TooDeep,
    #[error("not well-formed XML: {0}")]
    Syntax(#[from] roxmltree::Error),
    #[error("the XML declares the unknown encoding {0:?}; save the file as UTF-8")]
    UnknownEncoding(String),
}

/// Reads the whole document. Rows are numbered from 1.
pub(crate) fn rows(mut input: Text, name: &str, how: &FileReading) -> Result<Rows, DataError> {
    let mut text = String::new();
    let read = input.read_to_string(&mut text);
    read.map_err(|error| DataError::unreadable(name, error))?;
    if how.options.xml_encodings_and_breaks {
        text = with_line_breaks(&text);
    }
    let rows = parse(&text, how.repairs).map_err(|error| DataError::invalid(name, error))?;
    let numbered = (1..).zip(rows);
    Ok(Box::new(
        numbered.map(|(number, row)| Ok(RawRow::ready(number, Ok(row)))),
    ))
}

fn parse(text: &str, repairs: Repairs) -> Result<Vec<Row>, XmlError> {
    if depth(text) > MAX_DEPTH {
        return Err(XmlError::TooDeep);
    }
    let options = ParsingOptions {
        allow_dtd: true,
        ..ParsingOptions::default()
    };
    let document = Document::parse_with_options(text.trim_start(), options)?;
    let mut lists = HashSet::new();
    for parent in document.descendants() {
        let mut seen = HashSet::new();
        let repeated = children(parent).filter(|child| !seen.insert(name(*child)));
        lists.extend(repeated.map(|child| (name(parent), name(child))));
    }
    let conversion = Conversion { lists, repairs };
    let elements = row_elements(document.root_element());
    let mut rows: Vec<Row> = elements
        .into_iter()
        .map(|element| fields(element, &conversion))
        .collect();
    fill_absent_lists(&mut rows);
    Ok(rows)
}

/// Returns the encoding that the start of an XML document declares, unless that is UTF-8 or can be
/// told from a byte-order mark.
pub(crate) fn declared_encoding(start: &[u8]) -> Result<Option<&'static Encoding>, XmlError> {
    let Some(label) = encoding_label(start) else {
        return Ok(None);
    };
    match Encoding::for_label_no_replacement(label.as_bytes()) {
        Some(known) if known.output_encoding() == UTF_8 => Ok(None),
        Some(known) => Ok(Some(known)),
        None => Err(XmlError::UnknownEncoding(label.to_owned())),
    }
}

fn encoding_label(start: &[u8]) -> Option<&str> {
    let rest = start.trim_ascii_start().strip_prefix(b"<?xml")?;
    let end = rest.iter().position(|byte| *byte == b'>')?;
    let (_, value) = std::str::from_utf8(&rest[..end])
        .ok()?
        .split_once("encoding")?;
    value.split(['"', '\'']).nth(1)
}

fn name<'a>(node: Node<'a, '_>) -> &'a str {
    node.tag_name().name()
}

fn children<'a, 'b>(node: Node<'a, 'b>) -> impl Iterator<Item = Node<'a, 'b>> {
    node.children().filter(Node::is_element)
}

/// Returns the most frequent element of the first level at which one repeats. A document without
/// such a level is one row.
fn row_elements<'a, 'b>(root: Node<'a, 'b>) -> Vec<Node<'a, 'b>> {
    let mut level: Vec<Node<'a, 'b>> = children(root).collect();
    while !level.is_empty() {
        let mut counts = HashMap::<&str, usize>::new();
        for node in &level {
            *counts.entry(name(*node)).or_default() += 1;
        }
        let most = counts
            .into_iter()
            .max_by_key(|(name, count)| (*count, *name));
        if let Some((wanted, 2..)) = most {
            level.retain(|node| name(*node) == wanted);
            return level;
        }
        level = level.into_iter().flat_map(children).collect();
    }
    vec![root]
}

fn whole_text(node: Node<'_, '_>) -> String {
    let texts = node.descendants().filter(Node::is_text);
    texts.filter_map(|node| node.text()).collect()
}

/// Removes the indentation around a text that has lines of its own between its tags.
fn without_indentation(text: &str, repairs: Repairs) -> &str {
    let is_indented = text.trim_start_matches([' ', '\t']).starts_with('\n');
    if is_indented || repairs.has(Repair::Spaces) {
        return text.trim();
    }
    text
}

/// Whether the element's children mark parts of its text, rather than being its fields.
fn has_inline_markup(node: Node<'_, '_>) -> bool {
    let mut texts = node.children().filter(Node::is_text);
    texts.any(|text| text.text().is_some_and(|text| !text.trim().is_empty()))
}

fn entity(node: Node<'_, '_>) -> Value {
    let mut attributes = node.attributes();
    let kind =
        attributes.find(|attribute| TYPE_ATTRIBUTES.contains(&&*attribute.name().to_lowercase()));
    json!({"text": whole_text(node).trim(), "type": kind.map_or(name(node), |kind| kind.value())})
}

/// Converts an element to an object. Its own text is the field `text`, and the elements within that
/// text are `entities`.
fn fields(node: Node<'_, '_>, conversion: &Conversion<'_>) -> Row {
    let attributes = node.attributes();
    let mut row: Row = attributes
        .map(|attribute| (attribute.name().to_owned(), attribute.value().into()))
        .collect();
    if has_inline_markup(node) {
        let text = whole_text(node);
        row.insert(
            "text".to_owned(),
            without_indentation(&text, conversion.repairs).into(),
        );
        let entities: Vec<Value> = children(node).map(entity).collect();
        if !entities.is_empty() {
            row.insert("entities".to_owned(), entities.into());
        }
        return row;
    }
    for child in children(node) {
        let (key, value) = (name(child), value(child, conversion));
        if !conversion.lists.contains(&(name(node), key)) {
            row.insert(key.to_owned(), value);
        } else if let Some(Value::Array(items)) = row.get_mut(key) {
            items.push(value);
        } else {
            row.insert(key.to_owned(), vec![value].into());
        }
    }
    row
}

/// Converts a child. An element that only wraps a text or a list is that text or list.
fn value(node: Node<'_, '_>, conversion: &Conversion<'_>) -> Value {
    let row = fields(node, conversion);
    let only = row.iter().next();
    match only {
        None => Value::Null,
        Some((key, value)) if row.len() == 1 && (key == "text" || value.is_array()) => {
            value.clone()
        }
        Some(_) => row.into(),
    }
}

/// XML has no element for an empty list, so a row that lacks the list of other rows gets one.
fn fill_absent_lists(rows: &mut [Row]) {
    let lists = rows.iter().flatten().filter(|(_, value)| value.is_array());
    let mut names: Vec<String> = lists.map(|(name, _)| name.clone()).collect();
    names.sort_unstable();
    names.dedup();
    for row in rows {
        for name in &names {
            if row.get(name).is_none_or(Value::is_null) {
                row.insert(name.clone(), json!([]));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Vec<Row>, XmlError> {
        super::parse(text, Repairs::NONE)
    }

    fn read(text: &str) -> Value {
        json!(parse(text).unwrap())
    }

    #[test]
    fn attributes_and_children_are_fields_and_repeated_children_are_lists() {
        let text = r#"<?xml version="1.0"?><corpus><about>x</about><all>
            <s id="1"><text>Tea &amp; cake</text><terms><t of="Tea"/><t of="cake"/></terms></s>
            <s id="2"><text>Soup</text><terms><t of="Soup"/></terms></s>
            <s id="3"><text>No</text></s></all></corpus>"#;
        let expected = json!([
            {"id": "1", "text": "Tea & cake", "terms": [{"of": "Tea"}, {"of": "cake"}]},
            {"id": "2", "text": "Soup", "terms": [{"of": "Soup"}]},
            {"id": "3", "text": "No", "terms": []},
        ]);
        assert_eq!(read(text), expected);
    }

    #[test]
    fn elements_within_a_text_are_entities() {
        let text =
            r#"<all><s><NE TYPE="PER">Orla</NE> left <city>Bern</city>.</s><s>No.</s></all>"#;
        let entities = json!([{"text": "Orla", "type": "PER"}, {"text": "Bern", "type": "city"}]);
        let expected = json!([
            {"text": "Orla left Bern.", "entities": entities},
            {"text": "No.", "entities": []},
        ]);
        assert_eq!(read(text), expected);
    }

    fn read_file(bytes: &[u8]) -> Result<Vec<Row>, DataError> {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.xml");
        std::fs::write(&path, bytes).unwrap();
        crate::first_rows(&[crate::SourceFile::Local(path)])
    }

    #[test]
    fn flat_rows_are_not_too_deep_whatever_they_quote() {
        for row in [
            "<s><![CDATA[a<br>b<p>]]></s>",
            r#"<s text="a > b"/>"#,
            "<s>a<!-- <b> --></s>",
        ] {
            let text = format!("<all>{}</all>", row.repeat(70));
            assert_eq!(parse(&text).unwrap().len(), 70, "{row}");
        }
    }

    #[test]
    fn a_break_separates_words_and_is_no_entity() {
        let rows = read_file(b"<all><s>one<br/>two<BR />three</s><s><![CDATA[<br/>]]></s></all>");
        let expected = json!([{"text": "one\ntwo\nthree"}, {"text": "<br/>"}]);
        assert_eq!(json!(rows.unwrap()), expected);
    }

    #[test]
    fn the_declared_encoding_is_used() {
        let declared = |encoding: &str, text: &[u8]| {
            let start = format!("<?xml version='1.0' encoding='{encoding}'?><s>");
            read_file(&[start.as_bytes(), text, b"</s>"].concat())
        };
        assert_eq!(
            declared("ISO-8859-2", b"\xb3\xf3d\xbc").unwrap()[0]["text"],
            "łódź"
        );
        // A file that was converted often keeps its old declaration.
        assert_eq!(
            declared("ISO-8859-2", "łódź".as_bytes()).unwrap()[0]["text"],
            "łódź"
        );
        let error = declared("EBCDIC-X", b"\xb3").unwrap_err();
        let error = std::error::Error::source(&error).unwrap().to_string();
        assert!(
            error.contains("\"EBCDIC-X\"") && error.contains("UTF-8"),
            "{error}"
        );
    }

    #[test]
    fn errors_name_the_place_or_the_limit() {
        let error = parse("<a>\n<b></a>").unwrap_err().to_string();
        assert!(error.contains("at 2:"), "{error}");
        let error = parse(&"<a>".repeat(100_000)).unwrap_err().to_string();
        assert!(error.contains("more than 64 deep"), "{error}");
    }
}
