"""Operations on label maps and region graphs, on the CPU."""
