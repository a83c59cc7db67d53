//! Checks that the gRPC API stays compatible, using the descriptors that server reflection
//! provides.

use prost::Message as _;
use prost_types::{
    DescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};

use super::interface::Interface;

#[test]
fn grpc_messages_and_methods_stay() {
    let mut grpc = Interface::default();
    let files = FileDescriptorSet::decode(tina_proto::FILE_DESCRIPTOR_SET).unwrap();
    let own = files
        .file
        .iter()
        .filter(|file| file.package().starts_with("tina."));
    for file in own {
        let package = file.package();
        for message in &file.message_type {
            add_message(&mut grpc, package, message);
        }
        for kind in &file.enum_type {
            for value in &kind.value {
                let name = format!("value `{package}.{}.{}`", kind.name(), value.name());
                grpc.add(name, value.number().to_string());
            }
        }
        for service in &file.service {
            for method in &service.method {
                let stream = |is_stream| if is_stream { "stream " } else { "" };
                let takes = stream(method.client_streaming());
                let gives = stream(method.server_streaming());
                let [request, reply] = [method.input_type(), method.output_type()].map(without_dot);
                grpc.add(
                    format!("method `{package}.{}/{}`", service.name(), method.name()),
                    format!("{takes}{request} to {gives}{reply}"),
                );
            }
        }
    }
    grpc.check("grpc");
}

fn add_message(grpc: &mut Interface, parent: &str, message: &DescriptorProto) {
    let name = format!("{parent}.{}", message.name());
    assert!(
        message.nested_type.is_empty() && message.enum_type.is_empty(),
        "{name}: messages within messages have to be read here too"
    );
    for field in &message.field {
        let kind = kind(field, message);
        grpc.add(format!("field `{name}.{}`", field.name()), kind);
    }
}

/// A field's number and type.
fn kind(field: &FieldDescriptorProto, message: &DescriptorProto) -> String {
    let label = match field.label() {
        Label::Repeated => "repeated ",
        _ if field.proto3_optional() => "optional ",
        _ => "",
    };
    let kind = match field.r#type() {
        Type::Message | Type::Enum => without_dot(field.type_name()).to_owned(),
        scalar => scalar
            .as_str_name()
            .trim_start_matches("TYPE_")
            .to_lowercase(),
    };
    let one_of = if field.proto3_optional() {
        None
    } else {
        field.oneof_index
    };
    let one_of = one_of.map(|at| format!(", one of {}", message.oneof_decl[at as usize].name()));
    format!(
        "{label}{kind} = {}{}",
        field.number(),
        one_of.unwrap_or_default()
    )
}

/// Removes the leading dot from a fully qualified protobuf name.
fn without_dot(name: &str) -> &str {
    name.trim_start_matches('.')
}
