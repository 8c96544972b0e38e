"""The tables that ``python -m soak.bench.figures`` writes."""

import pytest

from soak.bench import figures


def test_tables_of_several_commands_share_one_header(capsys):
    for jobs in ("20", "1,000"):
        print("Progress")
        figures.print_header("Jobs", "Buffers")
        figures.print_row(jobs, "7")
    table = figures.join_tables(capsys.readouterr().out.splitlines(keepends=True))
    assert table == "| Jobs | Buffers |\n|---|---|\n| 20 | 7 |\n| 1,000 | 7 |\n"


@pytest.mark.parametrize("name", figures.TABLES)
def test_only_the_named_table_is_replaced(name):
    page, generator = figures.PAGE.read_text(encoding="utf-8"), f"soak.bench.figures: {name}"
    before, after = figures.replace_figures(page, generator, "New figures\n").split("New figures\n")
    assert before.endswith(f"{generator} -->\n")
    assert page.startswith(before)
    assert page.endswith(after)
    assert "<!--" not in page[len(before) : -len(after)]


@pytest.mark.parametrize("command", [command for commands in figures.TABLES.values() for command in commands])
def test_page_gives_each_command(command):
    assert f"python -m soak.bench.{command}\n" in figures.PAGE.read_text(encoding="utf-8")


def test_failed_benchmark_gives_no_table():
    with pytest.raises(SystemExit, match="its table is unchanged"):
        figures.join_tables(figures.run(["cpu --rounds 0"]))
