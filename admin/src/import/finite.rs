//! Counts the rows that hold a NaN or an infinity.

use mneme_files::Column;
use mneme_proto::numeric::all_finite;

/// The number of `rows` with a value that is not finite. Optimizer state is not looked at.
pub(super) fn non_finite_rows(columns: &[Column], rows: &[u8]) -> u64 {
    if matches!(columns, [only] if all_finite(only.dtype, rows)) {
        return 0;
    }
    let is_finite = |mut row: &[u8]| {
        columns.iter().all(|column| {
            let own;
            (own, row) = row.split_at(column.bytes());
            column.is_state() || all_finite(column.dtype, own)
        })
    };
    let stride = columns.iter().map(Column::bytes).sum();
    rows.chunks_exact(stride)
        .filter(|row| !is_finite(row))
        .count() as u64
}

#[cfg(test)]
mod tests {
    use mneme_files::Form;
    use mneme_proto::schema::Dtype;

    use super::*;

    #[test]
    fn rows_count_once_and_state_does_not_count() {
        let column = |width, form| Column {
            name: "x".into(),
            dtype: Dtype::F32,
            width,
            form,
        };
        let values = [1.0, 2.0, f32::NAN, f32::INFINITY, 3.0, f32::NEG_INFINITY];
        let rows = values.map(f32::to_le_bytes).concat();
        assert_eq!(non_finite_rows(&[column(2, Form::Plain)], &rows[..8]), 0);
        assert_eq!(non_finite_rows(&[column(2, Form::Plain)], &rows), 2);
        let with_state = [column(1, Form::Plain), column(1, Form::State)];
        assert_eq!(non_finite_rows(&with_state, &rows), 1);
    }
}
