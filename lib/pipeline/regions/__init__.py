"""Operations on label maps and region graphs. Those that take an `Array` also run on a GPU."""
