//! The values of the Helm chart, which their schema declares.

use serde_json::Value;

const SCHEMA: &str = include_str!("../../../charts/larder/values.schema.json");

pub fn lines() -> Vec<String> {
    let schema: Value = serde_json::from_str(SCHEMA).unwrap();
    let mut lines = Vec::new();
    collect(&schema, &schema["definitions"], "", &mut lines);
    lines
}

/// All that a value may be: its types, and its words if the schema lists them.
fn collect(schema: &Value, definitions: &Value, path: &str, lines: &mut Vec<String>) {
    if let Some(reference) = schema["$ref"].as_str() {
        let name = reference.rsplit('/').next().unwrap();
        return collect(&definitions[name], definitions, path, lines);
    }
    let words = schema["enum"].as_array().into_iter().flatten();
    lines.extend(words.clone().map(|word| format!("{path} = {word}")));
    let types = match &schema["type"] {
        Value::Null => words.map(kind).collect(),
        Value::Array(types) => types.iter().filter_map(Value::as_str).collect(),
        one => vec![one.as_str().unwrap()],
    };
    lines.extend(types.iter().filter(|_| !path.is_empty()).map(|kind| format!("{path}: {kind}")));
    for (name, value) in schema["properties"].as_object().into_iter().flatten() {
        let dot = if path.is_empty() { "" } else { "." };
        collect(value, definitions, &format!("{path}{dot}{name}"), lines);
    }
    if schema["items"].is_object() {
        collect(&schema["items"], definitions, &format!("{path}[]"), lines);
    }
}

/// The type of a word, as a schema names it.
fn kind(word: &Value) -> &'static str {
    match word {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}
