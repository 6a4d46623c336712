//! Compares responses with the OpenAPI document. Supports only the keywords of JSON Schema that the
//! document uses.

use crate::http::client::Response;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;

const UNCHECKED: &[&str] = &["description", "format", "pattern", "default", "example"];

/// The OpenAPI document.
pub(crate) struct Document(pub(crate) Value);

impl Document {
    /// Finds the documented path and operation of a request.
    pub(crate) fn operation(&self, method: &str, path: &str) -> Option<(&str, &Value)> {
        let path = path.split('?').next().unwrap_or_default();
        let method = method.to_lowercase();
        let fits = |template: &str| match template.split_once('{') {
            None => template == path,
            Some((before, rest)) => {
                let (name, suffix) = rest.split_once('}').expect("a closing brace");
                let value = path.strip_circumfix(before, suffix);
                // Only keys can contain slashes.
                value.is_some_and(|value| {
                    !value.is_empty() && (name == "key" || !value.contains('/'))
                })
            }
        };
        let paths = self.0["paths"].as_object().expect("paths");
        let found =
            paths.iter().filter(|(template, item)| fits(template) && item.get(&method).is_some());
        found
            .max_by_key(|(template, _)| template.len())
            .map(|(template, item)| (template.as_str(), &item[method.as_str()]))
    }

    /// Lists the differences between a response and its documentation.
    pub(crate) fn errors(&self, method: &str, path: &str, response: &Response) -> Vec<String> {
        let mut errors = Vec::new();
        let Some((_, operation)) = self.operation(method, path) else {
            return vec![format!("{method} {path} is not documented")];
        };
        let Some(documented) = operation["responses"].get(response.status.to_string()) else {
            return vec![format!("status {} is not documented", response.status)];
        };
        let documented = self.resolve(documented);
        for (name, header) in documented["headers"].as_object().into_iter().flatten() {
            let header = self.resolve(header);
            match response.header(name) {
                Some(value) => {
                    self.check(&header["schema"], &Value::from(value), name, &mut errors)
                }
                None if header["required"] == true => {
                    errors.push(format!("the header {name} is missing"))
                }
                None => {}
            }
        }
        let is_write = !matches!(method, "GET" | "HEAD");
        if is_write && response.status >= 400 && response.header("flotilla-outcome").is_none() {
            errors.push("a failed write has no outcome".to_owned());
        }
        let Some(contents) = documented["content"].as_object() else {
            if !response.body.is_empty() {
                errors.push("unexpected body".to_owned());
            }
            return errors;
        };
        let content_type = response.header("content-type").unwrap_or_default();
        if content_type.starts_with("text/") && !content_type.ends_with("; charset=utf-8") {
            errors.push(format!("content type {content_type:?} has no charset"));
        }
        let Some(content) = contents.get(content_type) else {
            errors.push(format!("content type {content_type:?} is not documented"));
            return errors;
        };
        // The header says which alternative applies, so a wrong page cannot pass as a document.
        let is_document = response.header("flotilla-type") == Some("json");
        let schema = content["schema"].get("anyOf");
        let schema = schema.map_or(&content["schema"], |both| &both[usize::from(is_document)]);
        match content_type {
            _ if method == "HEAD" => {}
            "application/json" | "application/problem+json" => {
                match serde_json::from_slice(&response.body) {
                    Ok(json) => self.check(schema, &json, "the body", &mut errors),
                    Err(error) => errors.push(format!("the body is not JSON: {error}")),
                }
            }
            "application/x-ndjson" => {
                for line in response.body.split_inclusive(|&byte| byte == b'\n') {
                    let item = serde_json::from_slice(line).expect("a line of JSON");
                    self.check(
                        &self.0["components"]["schemas"]["Item"],
                        &item,
                        "a line",
                        &mut errors,
                    );
                }
            }
            _ => {}
        }
        errors
    }

    fn resolve<'a>(&'a self, value: &'a Value) -> &'a Value {
        match value.get("$ref") {
            Some(reference) => {
                let pointer = reference
                    .as_str()
                    .and_then(|text| text.strip_prefix('#'))
                    .expect("a reference into the document");
                self.0.pointer(pointer).unwrap_or_else(|| panic!("missing {reference}"))
            }
            None => value,
        }
    }

    fn holds(&self, schema: &Value, value: &Value) -> bool {
        let mut errors = Vec::new();
        self.check(schema, value, "", &mut errors);
        errors.is_empty()
    }

    fn check(&self, schema: &Value, value: &Value, place: &str, errors: &mut Vec<String>) {
        let Some(keywords) = schema.as_object() else {
            return assert!(schema.is_null(), "invalid schema {schema}");
        };
        for (keyword, rule) in keywords {
            let list = || rule.as_array().expect("a list");
            let bound = || rule.as_f64().expect("a number");
            let is_fine = match keyword.as_str() {
                "$ref" => {
                    self.check(self.resolve(schema), value, place, errors);
                    true
                }
                "type" => rule.as_array().map_or_else(
                    || is_of_type(value, rule),
                    |types| types.iter().any(|rule| is_of_type(value, rule)),
                ),
                "const" => value == rule,
                "enum" => list().contains(value),
                "minimum" => value.as_f64().is_none_or(|number| number >= bound()),
                "maximum" => value.as_f64().is_none_or(|number| number <= bound()),
                "minLength" => {
                    value.as_str().is_none_or(|text| text.chars().count() as f64 >= bound())
                }
                "maxLength" => {
                    value.as_str().is_none_or(|text| text.chars().count() as f64 <= bound())
                }
                "minItems" => value.as_array().is_none_or(|items| items.len() as f64 >= bound()),
                "maxItems" => value.as_array().is_none_or(|items| items.len() as f64 <= bound()),
                "required" => value.as_object().is_none_or(|fields| {
                    list().iter().all(|name| fields.contains_key(name.as_str().expect("a name")))
                }),
                "contentEncoding" => {
                    value.as_str().is_none_or(|text| BASE64_STANDARD.decode(text).is_ok())
                }
                "allOf" => {
                    list().iter().for_each(|schema| self.check(schema, value, place, errors));
                    true
                }
                "oneOf" => list().iter().filter(|schema| self.holds(schema, value)).count() == 1,
                "properties" => {
                    for (name, schema) in rule.as_object().expect("properties") {
                        if let Some(field) = value.get(name) {
                            self.check(schema, field, &format!("{place}.{name}"), errors);
                        }
                    }
                    true
                }
                "additionalProperties" if rule.is_object() => {
                    for (name, field) in value.as_object().into_iter().flatten() {
                        if schema["properties"].get(name).is_none() {
                            self.check(rule, field, &format!("{place}.{name}"), errors);
                        }
                    }
                    true
                }
                "additionalProperties" => {
                    assert_eq!(*rule, false);
                    value.as_object().is_none_or(|fields| {
                        fields.keys().all(|name| schema["properties"].get(name).is_some())
                    })
                }
                "items" => {
                    for (index, item) in value.as_array().into_iter().flatten().enumerate() {
                        self.check(rule, item, &format!("{place}[{index}]"), errors);
                    }
                    true
                }
                unchecked => {
                    assert!(
                        UNCHECKED.contains(&unchecked),
                        "the keyword {unchecked} is not supported"
                    );
                    true
                }
            };
            if !is_fine {
                errors.push(format!("{place}: {value} violates {keyword} {rule}"));
            }
        }
    }
}

fn is_of_type(value: &Value, rule: &Value) -> bool {
    match rule.as_str().expect("the name of a type") {
        "object" => value.is_object(),
        "array" => value.is_array(),
        "string" => value.is_string(),
        "integer" => value.is_i64() || value.is_u64(),
        "number" => value.is_number(),
        "boolean" => value.is_boolean(),
        "null" => value.is_null(),
        other => panic!("unknown type {other}"),
    }
}
