//! NumPy's `.npy` format, version 1.0: a header with type and shape, then the elements.

const ALIGNMENT: usize = 64;

/// `kind` is NumPy's name of the element type, such as `<f4`. The elements must follow in row-major order.
pub(super) fn header(kind: &str, shape: &[u64]) -> Vec<u8> {
    let sides: String = shape.iter().map(|side| format!("{side}, ")).collect();
    let said = format!("{{'descr': '{kind}', 'fortran_order': False, 'shape': ({sides}), }}");
    let mut header = b"\x93NUMPY\x01\x00".to_vec();
    let before = header.len() + size_of::<u16>();
    let whole = (before + said.len() + 1).next_multiple_of(ALIGNMENT);
    let length = u16::try_from(whole - before).expect("a type and a few sides are short");
    header.extend(length.to_le_bytes());
    header.extend(said.as_bytes());
    header.resize(whole - 1, b' ');
    header.push(b'\n');
    header
}
