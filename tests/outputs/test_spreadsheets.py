"""Names stay text in all tables."""

import math

from lib.evaluation.tables import write_csv
from lib.outputs.spreadsheets import open_table


def test_names_stay_text_and_numbers_stay_numbers(tmp_path):
    with open_table(tmp_path / "a.csv", ["=name", "value"]) as write_rows:
        write_rows([{"=name": "007", "value": -1}, {"=name": "cat", "value": None}])
    assert (tmp_path / "a.csv").read_text("utf-8-sig").split() == ["'=name,value", "'007,-1", "cat,"]


def test_scores_keep_ids_but_hold_no_formula(tmp_path):
    write_csv(tmp_path / "a.csv", [{"image": "=1+1", "asa": -0.5}, {"image": "100007", "asa": math.nan}])
    assert (tmp_path / "a.csv").read_bytes() == b"image,asa\n'=1+1,-0.5\n100007,\n"
