"""Operations that need several requests, such as a paged list or a backup. No I/O."""
